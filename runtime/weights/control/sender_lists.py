"""Tell the receivers who the senders are, without listing all senders for each rank and version.

The master packs the list once for each publication, and leaves out what a receiver knows already.
Of a side group it names the senders only by their runs. `KnownSenders` and `complete_group` run in
the receiver, and fill in the rest.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from runtime.calls.discovery.directory import get_actor_name
from runtime.control.packing import pack, unpack
from runtime.weights.control.messages import (
    PackedSenders,
    Participant,
    SideGroupSpec,
    TransferOrder,
    UpdateOrder,
    WeightSource,
)
from runtime.weights.control.name_runs import expand_runs

_Processes = list[tuple[Participant, str]]
"""Each sender with the digest of its layout."""


def pack_senders(sources: Sequence[WeightSource]) -> PackedSenders:
    """Pack the sources of a publication."""
    processes = [(source.participant, source.layout_digest) for source in sources]
    return PackedSenders(
        digest=digest_texts(map(repr, processes)),
        processes=pack(processes),
        copies=pack([source.copy for source in sources]),
    )


def digest_texts(texts: Iterable[str]) -> str:
    """Return a short text that is equal for equal sequences of texts."""
    return hashlib.blake2b(repr(list(texts)).encode(), digest_size=16).hexdigest()


class KnownSenders:
    """The senders of which one receiver has heard last."""

    def __init__(self) -> None:
        self._known: tuple[str, _Processes] = ("", [])
        """The digest and its list. They are set together, so that no interrupt separates them."""

    @property
    def digest(self) -> str:
        """Return the value for `BeginUpdate.known_senders`."""
        return self._known[0]

    def complete_order(self, order: UpdateOrder) -> UpdateOrder:
        """Return the master's order with all its `sources`."""
        senders = order.senders
        if senders is None:
            return order
        if senders.digest != self.digest:
            self._known = (senders.digest, unpack(senders.processes, _Processes))
        _, processes = self._known
        copies = unpack(senders.copies, list[int])
        sources = tuple(
            WeightSource(participant, copy, layout_digest)
            for (participant, layout_digest), copy in zip(processes, copies, strict=True)
        )
        return replace(order, sources=sources, senders=None)


def complete_group(answer: TransferOrder, order: UpdateOrder) -> SideGroupSpec | None:
    """Return the side group of `answer` with all its members. `order` must be complete."""
    if answer.group is None:
        return None
    return add_sources_to_group(answer.group, order.sources, answer.group_senders)


def add_sources_to_group(
    group: SideGroupSpec, sources: Iterable[WeightSource], runs: Iterable[str]
) -> SideGroupSpec:
    """Append those `sources` that `runs` name to a group's receivers. A process may be both."""
    workers = set(expand_runs(runs))
    members = {member.peer: member for member in group.members}
    for source in sources:
        if get_actor_name(source.participant.peer) in workers:
            members.setdefault(source.participant.peer, source.participant)
    return SideGroupSpec(group.id, tuple(members.values()))
