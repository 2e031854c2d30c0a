"""Look up who offers a tensor, and refuse what a receiver wants if the offers cannot fill it."""

from __future__ import annotations

import difflib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from runtime.base.tensors.geometry import Box
from runtime.base.tensors.tensor_names import PLAIN_FLOATS
from runtime.base.text.phrases import fold_names
from runtime.errors import MisuseError, join_names
from runtime.weights.planning.layouts import RankLayout, StackedLayout, TensorKind, TensorLayout

_Mention = tuple[int, int, bool]
"""Where an inventory has a name: its team, the number of the kind, and `is_buffer`."""


class TensorHolder(NamedTuple):
    """A source that offers a tensor, with the kind that the tensor has there."""

    source: int
    kind_number: int
    kind: TensorKind
    is_buffer: bool


@dataclass(eq=False)
class TensorHolding:
    """Stands for all names that the same sources offer in the same way."""

    holders: list[TensorHolder]
    """Sorted by source."""
    is_consistent: bool
    """True if all holders state the same shape and dtype."""


class OfferIndex:
    """The offers of all sources, by the name of the tensor.

    Sources with equal inventories should have the same object, which is then read only once.
    """

    def __init__(
        self,
        offers: Sequence[StackedLayout],
        source_names: Sequence[str],
        note_progress: Callable[[], None],
    ) -> None:
        self.offers = offers
        self._source_names = source_names
        sources_by_inventory = defaultdict[int, list[int]](list)
        for source, offer in enumerate(offers):
            sources_by_inventory[id(offer.inventory)].append(source)
        self._teams = list(sources_by_inventory.values())
        """Each team is the sources that have one inventory."""

        mentions_by_name = defaultdict[str, list[_Mention]](list)
        self._tied_to: dict[str, str] = {}
        for team, sources in enumerate(self._teams):
            # Reuse one tuple for all equal mentions, to save memory.
            known: dict[_Mention, _Mention] = {}
            for name, entry in offers[sources[0]].inventory.items():
                mention = (team, entry.kind, entry.is_buffer)
                mentions_by_name[name].append(known.setdefault(mention, mention))
                if entry.tied_to:
                    self._tied_to.setdefault(name, entry.tied_to)
            note_progress()

        holdings: dict[tuple[_Mention, ...], TensorHolding] = {}
        self._by_name: dict[str, TensorHolding] = {}
        for name, mentions in mentions_by_name.items():
            key = tuple(mentions)
            if key not in holdings:
                holdings[key] = self._build_holding(mentions)
                note_progress()
            self._by_name[name] = holdings[key]

    @property
    def holdings(self) -> Mapping[str, TensorHolding]:
        """Return who offers each name, in the order in which the names first appear."""
        return self._by_name

    def list_parameters(self) -> list[str]:
        """Return the offered names that are not those of buffers."""
        return [
            name
            for name, holding in self._by_name.items()
            if not all(holder.is_buffer for holder in holding.holders)
        ]

    def name_holders(self, name: str) -> str:
        """Return the names of the sources that offer a tensor, for a message."""
        holders = [self._source_names[holder.source] for holder in self._by_name[name].holders]
        return fold_names(holders, max_ranges=4)

    def list_whole_tensors(self) -> list[RankLayout]:
        """List all offered tensors as whole ones, in groups of the names that are tied."""
        if not self._by_name:
            raise MisuseError("the senders have published no tensors: pass them the model")
        groups: dict[str, RankLayout] = {}
        boxes_by_shape: dict[tuple[int, ...], tuple[Box, ...]] = {}
        for name, holding in self._by_name.items():
            self._check_sources_agree(name)
            kind = holding.holders[0].kind
            tied_to = self._tied_to.get(name, "")
            if tied_to not in groups or not self._are_tied(tied_to, name):
                tied_to = ""
            if kind.shape not in boxes_by_shape:
                box = Box.whole(kind.shape)
                boxes_by_shape[kind.shape] = (box,) if box.size else ()
            boxes = boxes_by_shape[kind.shape]
            whole = TensorLayout(name, kind.shape, kind.dtype, kind.item_bytes, boxes, tied_to)
            groups.setdefault(tied_to or name, []).append(whole)
        return list(groups.values())

    def select_fetched(self, wanted: RankLayout) -> RankLayout:
        """Return the tensors of `wanted` to fetch, which has one name of those that are tied.

        Raises `MisuseError` unless each is offered, with its shape and in a dtype that converts.
        """
        groups = defaultdict[str, RankLayout](list)
        for tensor in wanted:
            # Skip a tensor that is not offered if this rank's shard of it is empty. The ranks that
            # do hold its elements report it as missing.
            if tensor.boxes or tensor.name in self._by_name:
                groups[tensor.tied_to or tensor.name].append(tensor)

        fetched = []
        missing = []
        for name, group in groups.items():
            offered = [tensor for tensor in group if tensor.name in self._by_name]
            if not offered:
                missing.append(name)
                continue
            for other in offered[1:]:
                self._check_tied(offered[0].name, other.name)
            fetched.append(offered[0])
        if missing:
            raise MisuseError(self._explain_missing(missing, wanted))

        for tensor in fetched:
            self._check_sources_agree(tensor.name)
            self._check_fits(tensor)
        return fetched

    def _build_holding(self, mentions: list[_Mention]) -> TensorHolding:
        holders = [
            TensorHolder(source, kind_number, self.offers[source].kinds[kind_number], is_buffer)
            for team, kind_number, is_buffer in mentions
            for source in self._teams[team]
        ]
        holders.sort(key=lambda holder: holder.source)
        statements = {(holder.kind.shape, holder.kind.dtype) for holder in holders}
        return TensorHolding(holders, is_consistent=len(statements) == 1)

    def _are_tied(self, name: str, other_name: str) -> bool:
        """Return whether some sources hold elements of both names, and all of them tie the two."""
        verdicts = set()
        for sources in self._teams:
            inventory = self.offers[sources[0]].inventory
            if name not in inventory or other_name not in inventory:
                continue
            entry, other = inventory[name], inventory[other_name]
            all_kinds = (self.offers[source].kinds for source in sources)
            if any(kinds[entry.kind].boxes and kinds[other.kind].boxes for kinds in all_kinds):
                verdicts.add((entry.kind, entry.row) == (other.kind, other.row))
        return verdicts == {True}

    def _check_tied(self, name: str, other_name: str) -> None:
        if not self._are_tied(name, other_name):
            raise MisuseError(
                f"{name!r} and {other_name!r} are one tensor in the receiver, but two in the "
                "senders: tie them on both sides or on neither, or publish only one of them"
            )

    def _check_sources_agree(self, name: str) -> None:
        holding = self._by_name[name]
        if holding.is_consistent:
            return
        first_source, _, first, _ = holding.holders[0]
        for source, _, tensor, _ in holding.holders:
            if tensor.shape == first.shape and tensor.dtype == first.dtype:
                continue
            if tensor.shape != first.shape:
                advice = "describe a part of a tensor as TensorShard(local, offset, shape)"
            else:
                advice = "give all senders the same dtype="
            raise MisuseError(
                f"the senders disagree about {name!r}: it is {first.dtype} "
                f"{list(first.shape)} in {self._source_names[first_source]}, but "
                f"{tensor.dtype} {list(tensor.shape)} in {self._source_names[source]}: {advice}"
            )

    def _check_fits(self, wanted: TensorLayout) -> None:
        offered = self._by_name[wanted.name].holders[0].kind
        if offered.shape != wanted.shape:
            raise MisuseError(
                f"{wanted.name!r} has the shape {list(wanted.shape)} in the receiver, but "
                f"{list(offered.shape)} in {self.name_holders(wanted.name)}: if one side holds "
                "only a part of it, describe that as TensorShard(local, offset, shape)"
            )
        if offered.dtype != wanted.dtype and not {offered.dtype, wanted.dtype} <= PLAIN_FLOATS:
            raise MisuseError(
                f"{wanted.name!r} is {wanted.dtype} in the receiver, but {offered.dtype} in "
                f"{self.name_holders(wanted.name)}. Only float64, float32, float16 and bfloat16 "
                "are converted, since other dtypes need a scale or may overflow: use one dtype "
                "on both sides, or convert it yourself with WeightReceiver(load=...)"
            )

    def _explain_missing(self, missing: list[str], wanted: RankLayout) -> str:
        """Say which names nobody offers, and which offered name may be meant by the first."""
        name = missing[0]
        text = f"the receiver has {name!r}, which no sender offers"
        if len(missing) > 1:
            text += f" (nor {len(missing) - 1} more of the receiver's tensors)"

        offers_adapters = any(".lora_" in offered for offered in self._by_name)
        if offers_adapters and not any(".lora_" in tensor.name for tensor in wanted):
            return (
                f"{text}. The senders have LoRA adapters: pass the model to "
                "WeightSender(merge_lora=True)"
            )

        wanted_names = {tensor.name for tensor in wanted}
        unused = [offered for offered in self._by_name if offered not in wanted_names]
        hint = _suggest_name(name, unused)
        if hint:
            return f"{text}. {hint}: pass the same module on both sides, or a dict with equal names"
        return f"{text}: publish it, or give the receiver a dict without it"


def refuse_dropped_tensors(offered: Iterable[str], wanted: Collection[str], receiver: str) -> None:
    """Raise `MisuseError` if `receiver` has a layer, but not all that is offered for that layer.

    Such are adapters, biases and scales, without which the layer computes something else. Whole
    layers that the receiver lacks, such as a value head or another pipeline stage, do not count.
    """
    layers = {name.rpartition(".")[0] for name in wanted}
    containers = {module for layer in layers for module in _list_enclosing_modules(layer)}
    leaves = layers - containers
    dropped = []
    for name in sorted(set(offered).difference(wanted)):
        modules = _list_enclosing_modules(name)
        if layers.intersection(modules[-1:]) or leaves.intersection(modules):
            dropped.append(name)
    if dropped:
        raise MisuseError(
            f"the layers of {receiver} lack these published tensors: {join_names(dropped, 5)}. "
            "Give both sides the same layers, or publish an adapter with merge_lora=True. If the "
            "receiver does not need these tensors, publish a dict without them"
        )


def _list_enclosing_modules(name: str) -> list[str]:
    """Return the names of the modules below the root in which a tensor lies, as "a" and "a.b"."""
    parts = name.split(".")
    return [".".join(parts[:count]) for count in range(1, len(parts))]


def _suggest_name(name: str, candidates: list[str]) -> str:
    """Return a sentence about the candidate that `name` most likely means, or "" if none is."""
    for candidate in sorted(candidates, key=lambda candidate: abs(len(candidate) - len(name))):
        if candidate.endswith(f".{name}"):
            prefix = candidate.removesuffix(name)
            return f"The senders have {candidate!r}, with the prefix {prefix!r}"
        if name.endswith(f".{candidate}"):
            prefix = name.removesuffix(candidate)
            return f"The senders have {candidate!r}, without the prefix {prefix!r}"
    similar = difflib.get_close_matches(name, candidates, n=1, cutoff=0.5)
    if similar:
        return f"The most similar name of the senders is {similar[0]!r}"
    return ""
