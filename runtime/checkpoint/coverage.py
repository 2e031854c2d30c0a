"""Assemble the ranks' chunks into tensors, and check that they cover each exactly once.

A chunk is a box of a tensor that lies in one run of bytes. Chunks at the same path need not belong
to one tensor: pipeline stages and groups of experts use the same names for different ones. So
chunks are assembled only within one mesh, and only once: where several ranks hold the same chunk,
each is part of another copy of the tensor.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple

from runtime.base.geometry import Box, Flaw, find_flaws
from runtime.checkpoint.index import Leaf, Path, format_path


class TensorChunk(NamedTuple):
    """A saved rectangular part of a tensor.

    It is stored row by row in the blob with the id `blob`, from byte `at` on.
    """

    box: Box
    blob: str
    at: int


class Holding(NamedTuple):
    """The chunks of one tensor that one rank has saved. `blobs` maps blob names to ids."""

    rank: int
    leaf: Leaf
    blobs: Mapping[str, str]

    def list_chunks(self) -> tuple[TensorChunk, ...]:
        """Return the chunks that the rank holds."""
        chunks = []
        for entry in self.leaf["chunks"]:
            box = Box(tuple(entry["offset"]), tuple(entry["shape"]))
            chunks.append(TensorChunk(box, self.blobs[entry["blob"]], entry["at"]))
        return tuple(chunks)


class SavedTensor(NamedTuple):
    """One copy of a tensor, and the ranks whose chunks make it up."""

    path: Path
    dtype: str
    shape: tuple[int, ...]
    mesh: str | None
    """The label of a DTensor's mesh. Plain tensors have none, nor has anything in format 2."""
    ranks: tuple[int, ...]
    chunks: tuple[TensorChunk, ...]

    @property
    def is_sharded(self) -> bool:
        """Return whether this was a DTensor or came in chunks, and not a rank's plain tensor."""
        return self.mesh is not None or any(chunk.box.shape != self.shape for chunk in self.chunks)

    @property
    def storage_key(self) -> tuple[Any, ...]:
        """Return a key that is equal for tensors which are stored once, such as tied weights."""
        return self.dtype, self.shape, self.chunks

    def find_flaw(self) -> Flaw | None:
        """Return an element that no chunk covers, else one that several cover, else None."""
        return _find_gap_or_overlap(self.shape, tuple(chunk.box for chunk in self.chunks))

    def describe(self, flaw: Flaw) -> str:
        """Describe a gap or an overlap in this tensor for the user."""
        subject = f"{format_path(self.path)} of shape {list(self.shape)}"
        if flaw.times:
            return f"the shards of {subject} overlap at element {list(flaw.element)}"
        return (
            f"{subject} was sharded over ranks that did not save it: no shard has element "
            f"{list(flaw.element)}. Every rank of a DTensor's mesh must save it, under the same key"
        )


def assemble(path: Path, holdings: Iterable[Holding]) -> list[SavedTensor]:
    """Combine the chunks that the ranks have saved at `path` into copies of the tensor.

    The copies are sorted by their lowest rank.
    """
    groups = defaultdict[Any, list[Holding]](list)
    for holding in holdings:
        leaf = holding.leaf
        dtype_and_shape = (leaf["dtype"], *leaf["shape"])
        sharding = (leaf.get("mesh"), tuple(leaf.get("split", ())))
        groups[dtype_and_shape, sharding].append(holding)

    copies = []
    for group in groups.values():
        copies += _assemble_tensor_copies(path, group)
    return sorted(copies, key=lambda copy: copy.ranks[0])


def find_fault(holdings: Mapping[Path, list[Holding]]) -> str | None:
    """Describe a tensor of a step that cannot be assembled, or return None if all can."""
    for path, path_holdings in holdings.items():
        for copy in assemble(path, path_holdings):
            flaw = copy.find_flaw()
            # Without a mesh, shards that overlap may be those of different stages.
            if flaw is not None and (flaw.times == 0 or copy.mesh is not None):
                return copy.describe(flaw)
    return None


@lru_cache(maxsize=64)  # most tensors of a model are cut in the same few ways
def _find_gap_or_overlap(shape: tuple[int, ...], boxes: tuple[Box, ...]) -> Flaw | None:
    return min(find_flaws(Box.whole(shape), boxes), key=lambda flaw: flaw.times, default=None)


def _assemble_tensor_copies(path: Path, group: list[Holding]) -> list[SavedTensor]:
    """Combine the ranks' chunks of one dtype, shape and mesh into copies of the tensor."""
    leaf = group[0].leaf
    shape = tuple(leaf["shape"])

    def make_copy(shards: list[tuple[int, tuple[TensorChunk, ...]]]) -> SavedTensor:
        ranks = tuple(sorted(rank for rank, _ in shards))
        chunks = tuple(sorted(chain.from_iterable(rank_chunks for _, rank_chunks in shards)))
        return SavedTensor(path, leaf["dtype"], shape, leaf.get("mesh"), ranks, chunks)

    # Group the ranks by the boxes that they hold.
    holders = defaultdict[tuple[Box, ...], list[tuple[int, tuple[TensorChunk, ...]]]](list)
    for holding in group:
        chunks = holding.list_chunks()
        holders[tuple(chunk.box for chunk in chunks)].append((holding.rank, chunks))

    empty = holders.pop((), [])
    if not holders:
        return [make_copy(empty)]
    # Each rank that holds the whole tensor has a copy of its own.
    copies = [make_copy([shard]) for shard in holders.pop((Box.whole(shape),), [])]

    # In a mesh, the n-th holders of all shards differ only in the coordinates that shard.
    copy_count = max(map(len, holders.values()), default=0)
    for number in range(copy_count):
        shards = [replicas[number % len(replicas)] for replicas in holders.values()]
        copies.append(make_copy(shards))
    return copies
