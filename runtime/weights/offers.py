"""Look up who offers a tensor, and refuse what a receiver wants if the offers cannot fill it."""

from __future__ import annotations

import difflib
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from runtime.base.geometry import Box
from runtime.base.phrases import fold_names
from runtime.base.tensor_names import PLAIN_FLOATS
from runtime.errors import MisuseError
from runtime.weights.layouts import RankLayout, TensorLayout


class OfferedTensor(NamedTuple):
    """All offers of one name. `tensors[k]` is what the source `sources[k]` holds of it."""

    sources: list[int]
    tensors: list[TensorLayout]


class OfferIndex:
    """The offers of all sources, by the name of the tensor."""

    def __init__(self, offers: Sequence[RankLayout], source_names: Sequence[str]) -> None:
        self._source_names = source_names
        self._by_name: dict[str, OfferedTensor] = {}
        for source, layout in enumerate(offers):
            for tensor in layout:
                offered = self._by_name.get(tensor.name)
                if offered is None:
                    offered = OfferedTensor([], [])
                    self._by_name[tensor.name] = offered
                offered.sources.append(source)
                offered.tensors.append(tensor)

    def get(self, name: str) -> OfferedTensor:
        """Return the offers of a name that at least one source has."""
        return self._by_name[name]

    def name_holders(self, name: str) -> str:
        """Return the names of the sources that offer a tensor, for a message."""
        holders = [self._source_names[source] for source in self._by_name[name].sources]
        return fold_names(holders, max_ranges=4)

    def list_whole_tensors(self) -> list[RankLayout]:
        """List all offered tensors as whole ones, in groups of the names that are tied."""
        if not self._by_name:
            raise MisuseError("the senders have published no tensors: pass them the model")
        groups: dict[str, RankLayout] = {}
        for name, offered in self._by_name.items():
            self._check_sources_agree(offered)
            first = offered.tensors[0]
            tied_to = next((tensor.tied_to for tensor in offered.tensors if tensor.tied_to), "")
            if tied_to not in groups or not self._are_tied(tied_to, name):
                tied_to = ""
            box = Box.whole(first.shape)
            boxes = (box,) if box.size else ()
            whole = TensorLayout(name, first.shape, first.dtype, first.item_bytes, boxes, tied_to)
            groups.setdefault(tied_to or name, []).append(whole)
        return list(groups.values())

    def select_fetched(self, wanted: RankLayout) -> RankLayout:
        """Return the tensors of `wanted` to fetch, which has one name of those that are tied.

        Raises `MisuseError` unless each is offered, with its shape and in a dtype that converts.
        """
        groups = defaultdict[str, RankLayout](list)
        for tensor in wanted:
            # An empty shard needs no offer. The ranks that hold its elements ask for one.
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
            self._check_sources_agree(self._by_name[tensor.name])
            self._check_fits(tensor)
        return fetched

    def _are_tied(self, name: str, other_name: str) -> bool:
        """Return whether some sources hold elements of both names, and all of them tie the two."""
        memories = self._name_memories(name)
        other_memories = self._name_memories(other_name)
        common = memories.keys() & other_memories.keys()
        return bool(common) and all(memories[source] == other_memories[source] for source in common)

    def _name_memories(self, name: str) -> dict[int, str]:
        """Return, for each source with elements of a tensor, its first name for that memory."""
        offered = self._by_name[name]
        return {
            source: tensor.tied_to or name
            for source, tensor in zip(offered.sources, offered.tensors, strict=True)
            if tensor.boxes
        }

    def _check_tied(self, name: str, other_name: str) -> None:
        if not self._are_tied(name, other_name):
            raise MisuseError(
                f"{name!r} and {other_name!r} are one tensor in the receiver, but two in the "
                "senders: tie them on both sides or on neither, or publish only one of them"
            )

    def _check_sources_agree(self, offered: OfferedTensor) -> None:
        first = offered.tensors[0]
        for source, tensor in zip(offered.sources, offered.tensors, strict=True):
            if tensor.shape == first.shape and tensor.dtype == first.dtype:
                continue
            if tensor.shape != first.shape:
                advice = "describe a part of a tensor as TensorShard(local, offset, shape)"
            else:
                advice = "give all senders the same dtype="
            raise MisuseError(
                f"the senders disagree about {first.name!r}: it is {first.dtype} "
                f"{list(first.shape)} in {self._source_names[offered.sources[0]]}, but "
                f"{tensor.dtype} {list(tensor.shape)} in {self._source_names[source]}: {advice}"
            )

    def _check_fits(self, wanted: TensorLayout) -> None:
        offered = self._by_name[wanted.name].tensors[0]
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
            text += f" (nor {len(missing) - 1} more of its names)"

        offers_adapters = any(".lora_" in offered for offered in self._by_name)
        if offers_adapters and not any(".lora_" in tensor.name for tensor in wanted):
            return f"{text}. They have adapters: pass the model to WeightSender(merge_lora=True)"

        wanted_names = {tensor.name for tensor in wanted}
        unused = [offered for offered in self._by_name if offered not in wanted_names]
        hint = _suggest_name(name, unused)
        if hint:
            return f"{text}. {hint}: pass the same module on both sides, or a dict with equal names"
        return f"{text}: publish it, or give the receiver a dict without it"


def find_dropped_parameters(offers: Sequence[RankLayout], wanted: RankLayout) -> list[str]:
    """List the offered parameters that a receiver lacks, although it has a layer that holds them.

    Such are adapters, biases and scales, without which the layer computes something else. Whole
    layers that the receiver lacks, such as a value head or another pipeline stage, do not count.
    """
    wanted_names = {tensor.name for tensor in wanted}
    wanted_layers = {name.rpartition(".")[0] for name in wanted_names}
    dropped: dict[str, None] = {}
    for layout in offers:
        for tensor in layout:
            if tensor.name in wanted_names or tensor.is_buffer:
                continue
            if not wanted_layers.isdisjoint(_list_enclosing_modules(tensor.name)):
                dropped[tensor.name] = None
    return list(dropped)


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
