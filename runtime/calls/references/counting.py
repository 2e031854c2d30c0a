"""Count who holds which future, as a state machine without I/O or a clock.

Each process has one `ReferenceCounter`. It takes events, and returns the effects that `exchange`
carries out. The counter has the process keep a future, whether or not the program still refers to
it, for three reasons:

- This process owns it, and a borrower holds it.
- This process has handed it over, and has no receipt yet.
- This process has borrowed it, and the owner has not confirmed that yet. So a release never
  overtakes the registration that it undoes.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import count
from typing import NamedTuple

from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.multimap import MultiMap

LinkKey = object
"""Stands for a link. The counter only tells links apart."""


class Reference(NamedTuple):
    """The id and the owner of a future, by which every process finds it."""

    id: str
    owner: PeerAddress


class Holder(NamedTuple):
    """A borrower, as the owner knows it."""

    peer: str
    registration: int
    """A process that borrows a future again has a new number, which no earlier release undoes."""


class Keep(NamedTuple):
    """The effect that this process refers to a future from now on."""

    future_id: str


class LetGo(NamedTuple):
    """The effect that undoes `Keep`."""

    future_id: str


class Register(NamedTuple):
    """The effect that tells an owner of a new holder. `confirm` takes the answer."""

    owner: PeerAddress
    registration: int
    future_ids: list[str]


class Release(NamedTuple):
    """The effect that tells an owner which of its futures this process no longer holds."""

    owner: PeerAddress
    registrations: dict[str, int]
    """The number under which each future was registered, by the future's id."""


class SendReceipt(NamedTuple):
    """The effect that tells the sender of a hand-over that it may let go of the futures."""

    link: LinkKey
    hand_over: int


Effect = Keep | LetGo | Register | Release | SendReceipt


class ReferenceCounter:
    """Records the futures that the process `peer` has lent, borrowed and handed over."""

    def __init__(self, peer: str) -> None:
        self._peer = peer
        self._numbers = count(1)
        self._keep_counts: Counter[str] = Counter()
        """How many reasons there are to keep each future."""
        self._holders: dict[str, set[Holder]] = {}
        """The borrowers of this process's own futures."""
        self._loans_by_peer: MultiMap[str, tuple[str, Holder]] = MultiMap()
        """Each future of `_holders` with its holder, so that a death needs no search."""
        self._hand_overs: dict[LinkKey, dict[int, Sequence[str]]] = {}
        """The futures of each hand-over that has no receipt yet, by link and number."""
        self._borrowed: dict[str, Register] = {}
        """The registration of each future that this process has borrowed."""
        self._unconfirmed: dict[int, Register] = {}
        self._due_receipts: dict[SendReceipt, int] = {}
        """The receipts that are not sent yet, and for how many registrations each waits."""
        self._receipts_by_registration: defaultdict[int, list[SendReceipt]] = defaultdict(list)

    @property
    def is_needed(self) -> bool:
        """Return whether other processes would lose a future if this one ended now."""
        return bool(self._holders or self._hand_overs)

    # -- as an owner ----------------------------------------------------------------------------

    def add_holder(self, future_id: str, holder: Holder) -> list[Effect]:
        """Record that `holder` has borrowed a future of this process. A repeat does nothing."""
        is_first = future_id not in self._holders
        self._holders.setdefault(future_id, set()).add(holder)
        self._loans_by_peer.add(holder.peer, (future_id, holder))
        return self._keep([future_id]) if is_first else []

    def remove_holder(self, future_id: str, holder: Holder) -> list[Effect]:
        """Record that `holder` has released a future. A repeat does nothing."""
        holders = self._holders.get(future_id)
        if holders is None:
            return []
        holders.discard(holder)
        self._loans_by_peer.discard(holder.peer, (future_id, holder))
        if holders:
            return []
        del self._holders[future_id]
        return self._let_go([future_id])

    def forget_peer(self, peer: str) -> list[Effect]:
        """Release all that the dead process `peer` has borrowed."""
        effects: list[Effect] = []
        for future_id, holder in self._loans_by_peer.list_values(peer):
            effects += self.remove_holder(future_id, holder)
        return effects

    # -- as a sender ----------------------------------------------------------------------------

    def begin_hand_over(self, link: LinkKey, future_ids: Sequence[str]) -> tuple[int, list[Effect]]:
        """Record that futures are sent on `link`. Also return the number of that hand-over."""
        number = next(self._numbers)
        self._hand_overs.setdefault(link, {})[number] = future_ids
        return number, self._keep(future_ids)

    def end_hand_over(self, link: LinkKey, number: int) -> list[Effect]:
        """Record the receipt of a hand-over, or that it could not be sent."""
        hand_overs = self._hand_overs.get(link, {})
        future_ids = hand_overs.pop(number, ())
        if not hand_overs:
            self._hand_overs.pop(link, None)
        return self._let_go(future_ids)

    def forget_link(self, link: LinkKey) -> list[Effect]:
        """End the hand-overs on a link that has ended, and will bring no receipts."""
        effects: list[Effect] = []
        for future_ids in self._hand_overs.pop(link, {}).values():
            effects += self._let_go(future_ids)
        return effects

    def awaits_receipts(self, link: LinkKey) -> bool:
        """Return whether receipts are still to come on `link`."""
        return link in self._hand_overs

    # -- as a receiver --------------------------------------------------------------------------

    def receive(self, link: LinkKey, number: int, references: Sequence[Reference]) -> list[Effect]:
        """Borrow the futures of a hand-over, and send its receipt once their owners know that."""
        effects = self.borrow(references)
        registrations = {
            self._borrowed[reference.id].registration
            for reference in references
            if reference.id in self._borrowed
        }
        awaited = self._unconfirmed.keys() & registrations
        receipt = SendReceipt(link, number)
        for registration in awaited:
            self._receipts_by_registration[registration].append(receipt)
        if awaited:
            self._due_receipts[receipt] = len(awaited)
        else:
            effects.append(receipt)
        return effects

    def borrow(self, references: Iterable[Reference]) -> list[Effect]:
        """Register with the owners of those futures that this process neither owns nor holds."""
        new_ids_by_owner: defaultdict[PeerAddress, dict[str, None]] = defaultdict(dict)
        for future_id, owner in references:
            if owner.peer != self._peer and future_id not in self._borrowed:
                new_ids_by_owner[owner][future_id] = None

        effects: list[Effect] = []
        for owner, future_ids in new_ids_by_owner.items():
            register = Register(owner, next(self._numbers), list(future_ids))
            self._unconfirmed[register.registration] = register
            self._borrowed.update(dict.fromkeys(future_ids, register))
            effects += self._keep(future_ids)
            effects.append(register)
        return effects

    def confirm(self, registration: int) -> list[Effect]:
        """Record that an owner has answered a `Register`, or is lost."""
        effects = self._let_go(self._unconfirmed.pop(registration).future_ids)
        for receipt in self._receipts_by_registration.pop(registration, ()):
            self._due_receipts[receipt] -= 1
            if not self._due_receipts[receipt]:
                del self._due_receipts[receipt]
                effects.append(receipt)
        return effects

    def drop(self, future_ids: Iterable[str]) -> list[Effect]:
        """Release the borrowed ones among futures to which nothing in this process refers now."""
        releases: dict[PeerAddress, Release] = {}
        for future_id in future_ids:
            register = self._borrowed.pop(future_id, None)
            if register is not None:
                release = releases.setdefault(register.owner, Release(register.owner, {}))
                release.registrations[future_id] = register.registration
        return list(releases.values())

    # -- counting the reasons to keep a future --------------------------------------------------

    def _keep(self, future_ids: Iterable[str]) -> list[Effect]:
        effects: list[Effect] = []
        for future_id in future_ids:
            self._keep_counts[future_id] += 1
            if self._keep_counts[future_id] == 1:
                effects.append(Keep(future_id))
        return effects

    def _let_go(self, future_ids: Iterable[str]) -> list[Effect]:
        effects: list[Effect] = []
        for future_id in future_ids:
            self._keep_counts[future_id] -= 1
            if not self._keep_counts[future_id]:
                del self._keep_counts[future_id]
                effects.append(LetGo(future_id))
        return effects
