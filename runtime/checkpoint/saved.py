"""Find out what the ranks have saved in one step. This imports neither torch nor numpy."""

from __future__ import annotations

import json
import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cached_property
from hashlib import sha256
from typing import Any, NamedTuple

from runtime.base.geometry import Box
from runtime.base.serial import map_on_threads
from runtime.checkpoint import blobs, coverage, positions
from runtime.checkpoint.blobs import BlobReader
from runtime.checkpoint.coverage import Holding, SavedTensor, TensorChunk
from runtime.checkpoint.index import INDEX, LOCATED, Leaf, Path, format_path, walk
from runtime.errors import CheckpointError
from runtime.storage.store import Store

log = logging.getLogger(__name__)

_INDEX_READER_THREADS = 8


class _IndexOutline(NamedTuple):
    """The parts of one rank's index that other ranks need to know."""

    tensors: dict[Path, Leaf]
    parameters: dict[Path, Any]
    """The names of each optimizer's parameters."""
    positions: dict[Path, Any]
    """The nodes that are positions in datasets."""


class SavedStep:
    """One saved state. Its methods raise `CheckpointCorrupt`, and `OSError` if the store fails."""

    def __init__(self, store: Store, manifest: Mapping[str, Any]) -> None:
        self.number: int = manifest["step"]
        self.path = store.path
        self.blobs = BlobReader(store, manifest)
        self.ranks: list[Mapping[str, str]] = manifest["ranks"]
        """For each rank that saved, the ids of its blobs by name."""
        self._index_outlines: dict[str, _IndexOutline] = {}
        self._chunk_digests: dict[tuple[str, int, int], bytes] = {}
        self._has_warned_of_offsets = False

    def find_fault(self) -> str | None:
        """Describe a tensor whose chunks do not cover it exactly once, from the indexes alone."""
        # Ranks with equal indexes hold the same boxes, so one of them stands for all.
        one_of_each = {ids[INDEX]: rank for rank, ids in enumerate(self.ranks)}
        return coverage.find_fault(self._collect_holdings(sorted(one_of_each.values())))

    def list_tensors(self, prefix: Path = ()) -> dict[Path, list[SavedTensor]]:
        """Return the different tensors that the ranks have saved at each path below `prefix`.

        Equal replicas count once. Raises `CheckpointError` for a tensor that is not covered.
        """
        by_path = {}
        for path in self._holdings:
            if path[: len(prefix)] != prefix:
                continue
            different: list[SavedTensor] = []
            for copy in self.list_copies(path):
                if any(self.are_equal(copy, known) for known in different):
                    continue
                flaw = copy.find_flaw()
                if flaw is not None:
                    message = f"step {self.number} in {self.path}: {copy.describe(flaw)}"
                    raise CheckpointError(message, self.number)
                different.append(copy)
            by_path[path] = different
        return by_path

    def list_copies(self, path: Path, ranks: set[int] | None = None) -> list[SavedTensor]:
        """Return the copies of the tensor at `path` that all ranks, or `ranks`, have saved.

        Warns once if their chunks may have been saved with wrong offsets.
        """
        holdings = self._holdings.get(path, [])
        if not self._has_warned_of_offsets and any(map(_may_be_misplaced, holdings)):
            self._has_warned_of_offsets = True
            log.warning(
                "step %d: the rows of %s are in a wrong order here, if an earlier version saved "
                "them from several FSDP2 ranks over a fused tensor-parallel layer. "
                "Restore the step in the layout that saved it, and save it again",
                self.number,
                format_path(path),
            )
        if ranks is not None:
            holdings = [holding for holding in holdings if holding.rank in ranks]
        return coverage.assemble(path, holdings)

    def are_equal(self, first: SavedTensor, second: SavedTensor, boxes: Iterable[Box] = ()) -> bool:
        """Return whether two copies have the same chunks with the same bytes.

        With `boxes`, only the chunks that reach into them count. Bytes are read only where the
        copies lie in different blobs, and only up to the first chunk that differs.
        """
        if (first.dtype, first.shape) != (second.dtype, second.shape):
            return False
        if first.chunks == second.chunks:
            return True
        boxes = list(boxes) or [Box.whole(first.shape)]
        our_chunks = select_chunks(first.chunks, boxes)
        their_chunks = select_chunks(second.chunks, boxes)
        if [chunk.box for chunk in our_chunks] != [chunk.box for chunk in their_chunks]:
            return False
        return all(
            our_chunk == their_chunk
            or self._hash_chunk(our_chunk, first.dtype)
            == self._hash_chunk(their_chunk, first.dtype)
            for our_chunk, their_chunk in zip(our_chunks, their_chunks, strict=True)
        )

    def find_optimizer_ranks(self, path: Path, parameters: Any) -> set[int]:
        """Return the ranks whose optimizer at `path` was saved for parameters of these names."""
        return {
            rank
            for rank, outline in enumerate(self._all_outlines)
            if outline.parameters.get(path) == parameters
        }

    def find_ranks_with(self, paths: set[Path]) -> list[int]:
        """Return the ranks that have saved tensors at all of `paths`."""
        outlines = enumerate(self._all_outlines)
        return [rank for rank, outline in outlines if paths <= outline.tensors.keys()]

    def list_positions(self, path: Path) -> list[Any]:
        """Return the nodes of all ranks that have saved a position in a dataset at `path`."""
        return [each.positions[path] for each in self._all_outlines if path in each.positions]

    def read_index(self, rank: int) -> Any:
        """Read one rank's index."""
        return json.loads(self.blobs.read_whole(self.ranks[rank][INDEX]))

    def list_paths(self, rank: int) -> set[Path]:
        """Return the paths of one rank's tensors."""
        return set(self.read_leaves(rank))

    def read_leaves(self, rank: int) -> Mapping[Path, Leaf]:
        """Return the descriptions of one rank's tensors by their paths."""
        self._read_index_outlines([rank])
        return self._index_outlines[self.ranks[rank][INDEX]].tensors

    @cached_property
    def _all_outlines(self) -> list[_IndexOutline]:
        self._read_index_outlines(range(len(self.ranks)))
        return [self._index_outlines[ids[INDEX]] for ids in self.ranks]

    @cached_property
    def _holdings(self) -> dict[Path, list[Holding]]:
        return self._collect_holdings(range(len(self.ranks)))

    def _collect_holdings(self, ranks: Iterable[int]) -> dict[Path, list[Holding]]:
        ranks = list(ranks)
        self._read_index_outlines(ranks)
        holdings = defaultdict[Path, list[Holding]](list)
        for rank in ranks:
            ids = self.ranks[rank]
            for path, leaf in self._index_outlines[ids[INDEX]].tensors.items():
                holdings[path].append(Holding(rank, leaf, ids))
        return dict(holdings)

    def _read_index_outlines(self, ranks: Iterable[int]) -> None:
        """Read the indexes of `ranks`, in parallel, unless they have been read before."""
        unread = list({self.ranks[rank][INDEX] for rank in ranks} - self._index_outlines.keys())
        if not unread:
            return
        texts = map_on_threads(
            self.blobs.read_whole, unread, min(_INDEX_READER_THREADS, len(unread))
        )
        for blob, text in zip(unread, texts, strict=True):
            outline = _IndexOutline({}, {}, {})
            for path, node in walk(json.loads(text)):
                if "tensor" in node:
                    outline.tensors[path] = node["tensor"]
                elif "parameters" in node:
                    outline.parameters[path] = node["parameters"]
                elif positions.is_position(node):
                    outline.positions[path] = node
            self._index_outlines[blob] = outline

    def _hash_chunk(self, chunk: TensorChunk, dtype: str) -> bytes:
        """Return a digest of a chunk's bytes. They are read only once."""
        end = chunk.at + chunk.box.size * _get_element_size(dtype)
        key = (chunk.blob, chunk.at, end)
        if key not in self._chunk_digests:
            digest = sha256()
            self.blobs.fetch(blobs.cut_into_ranges(chunk.blob, chunk.at, end, digest.update))
            self._chunk_digests[key] = digest.digest()
        return self._chunk_digests[key]


def select_chunks(chunks: Iterable[TensorChunk], boxes: list[Box]) -> list[TensorChunk]:
    """Return the saved chunks of a tensor that overlap any of the regions in `boxes`."""
    return [chunk for chunk in chunks if any(chunk.box.intersect(box) for box in boxes)]


def _may_be_misplaced(holding: Holding) -> bool:
    """Return whether an earlier version has saved this as interleaved, and as cut twice."""
    leaf = holding.leaf
    if len(leaf["chunks"]) < 2 or LOCATED in leaf:
        return False
    dims = [dim for dim in leaf.get("split", ()) if dim is not None]
    return len(set(dims)) < len(dims)


def _get_element_size(dtype: str) -> int:
    """Return the bytes of one element of a dtype, from the bits in its name, or else 1."""
    bits = re.search(r"\d+", dtype)
    return max(1, int(bits[0]) // 8) if bits else 1
