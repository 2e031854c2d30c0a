"""Choose the saved chunks from which one rank fills a tensor.

With the layout that saved, a rank reads back what it wrote. With another one it needs chunks of
other ranks, and takes them all from one copy of the tensor. If the ranks saved different tensors
at that path, as pipeline stages do, it must be known which one is meant.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from runtime.base.geometry import Box, find_flaws
from runtime.base.local_shards import LocalShard
from runtime.checkpoint.coverage import Holding, SavedTensor, TensorChunk
from runtime.checkpoint.index import INDEX, LOCATED, Leaf, MisfitError, Path, format_path
from runtime.checkpoint.namesakes import find_namesake
from runtime.checkpoint.saved import SavedStep, select_chunks


class ChunkChooser:
    """Chooses which saved chunks a restoring rank reads for each tensor.

    The rank follows the index of the saved rank `own`. `layers` are the paths of the tensors in its
    modules, which identify its pipeline stage.
    """

    def __init__(self, step: SavedStep, own: int, world: int, layers: set[Path]) -> None:
        self._step = step
        self._layer_paths = layers
        self._index_rank = own
        self._world = world
        self._is_same_world_size = world == len(step.ranks)
        self._restored: dict[Path, Leaf] = {}
        """The leaves of all that this rank restores."""
        self._unsharded_blobs = defaultdict[str, list[Path]](list)
        """The names of the blobs from which plain tensors are read, each with their paths."""
        self._warnings: dict[str, str] = {}
        """The first warning of each kind."""

    def choose(
        self,
        leaf: Leaf,
        path: Path,
        shard: LocalShard,
        find_ranks: Callable[[], set[int]] | None = None,
        is_new: bool = False,
    ) -> Sequence[TensorChunk]:
        """Return chunks that cover `shard` exactly once. Raises `MisfitError`.

        `find_ranks` tells which ranks can have saved this tensor. `is_new` says that
        the program shows nothing in its place, and so just asks for what `own` has saved.
        """
        self._restored[path] = leaf
        boxes = [box for box, _ in shard.list_views()]
        if not boxes:
            return []
        own_chunks = self._list_own_chunks(leaf)
        is_own_enough = _is_covered(boxes, own_chunks)

        # A plain tensor is always this rank's own, whatever the other ranks have saved.
        is_unsharded = "mesh" not in leaf and shard.mesh is None
        if is_own_enough and is_unsharded and own_chunks[0].box.shape == tuple(leaf["shape"]):
            self._unsharded_blobs[leaf["chunks"][0]["blob"]].append(path)
            return own_chunks

        # With the layout that saved, a rank reads back what it wrote.
        is_same_mesh = is_new or leaf.get("mesh") in (None, shard.mesh)
        is_same_place = self._is_same_world_size and is_same_mesh
        if is_own_enough and (is_same_place or len(self._step.ranks) == 1):
            return own_chunks

        # Otherwise all chunks come from one copy, which must be whole.
        ranks = find_ranks() if find_ranks else None
        copies = self._list_candidate_copies(leaf, path, ranks)
        chosen = copies[0]
        flaw = chosen.find_flaw()
        if flaw is not None:
            raise MisfitError(chosen.describe(flaw))

        # On the same ranks, the mesh says which stage this is.
        is_mesh_known = is_same_place and chosen.mesh is not None
        other = self._find_differing_copy(chosen, copies, boxes, is_mesh_known)
        if other is not None:
            if shard.mesh is None:
                is_likely_own = is_new or (self._is_same_world_size and chosen.mesh is not None)
            else:
                is_same_shard = is_same_mesh and [chunk.box for chunk in own_chunks] == boxes
                is_likely_own = is_same_shard and not _have_pipeline_stages_moved(
                    copies, self._world
                )
            self._refuse_or_warn_of_differing_copies(chosen, other, is_likely_own)
        return select_chunks(chosen.chunks, boxes)

    def list_split_dims(self, leaf: Leaf, path: Path) -> list[int] | None:
        """Return the dimensions along which a tensor was sharded, or None if it was plain."""
        if "split" in leaf:
            return sorted({dim for dim in leaf["split"] if dim is not None})
        # Format 2 and torch's writer show it only by the chunks, which may all be others'.
        chunks: Sequence[TensorChunk] = self._list_own_chunks(leaf)
        is_whole = len(chunks) == 1 and list(chunks[0].box.shape) == leaf["shape"]
        if not leaf["shape"] or (is_whole and 1 not in leaf["shape"]):
            return None
        copy = self._list_candidate_copies(leaf, path, None)[0]
        dims = set()
        for chunk in copy.chunks:
            for dim, length in enumerate(chunk.box.shape):
                if length != copy.shape[dim]:
                    dims.add(dim)
        return sorted(dims) or None

    def was_interleaved(self, leaf: Leaf, path: Path, shard: LocalShard) -> bool:
        """Return whether format 2 has stored this very shard as if it were one box.

        Such boxes leave a gap in the tensor, so they cannot be mistaken for real ones.
        """
        if "mesh" in leaf or not shard.interleaved or not self._is_same_world_size:
            return False
        as_one_box = Box(tuple(shard.offset), tuple(shard.local.shape))
        if [chunk.box for chunk in self._list_own_chunks(leaf)] != [as_one_box]:
            return False
        return self._list_candidate_copies(leaf, path, None)[0].find_flaw() is not None

    def was_misplaced(self, leaf: Leaf, path: Path, shard: LocalShard) -> bool:
        """Return whether an earlier version has stored this shard of FSDP2 as its literal tiles."""
        is_same_layout = leaf.get("mesh") == shard.mesh and leaf.get("split") == list(shard.split)
        if LOCATED in leaf or not shard.literal_tiles or not is_same_layout:
            return False
        saved = [chunk.box for chunk in self._list_own_chunks(leaf)]
        is_literal = saved == [tile.box for tile in shard.literal_tiles]
        is_as_large = sum(box.size for box in saved) == shard.local.numel()
        if not is_literal or not is_as_large or saved == [box for box, _ in shard.list_views()]:
            return False
        self._warnings.setdefault(
            "offsets",
            f"{format_path(path)} was saved by an earlier version, and is taken to come from "
            "FSDP2. If distribute_tensor() had made it, restore it into a plain tensor instead",
        )
        return True

    def list_warnings(self) -> list[str]:
        """Return warnings about what the ranks have saved and this rank does not get."""
        if self._is_same_world_size:
            self._note_stages_with_same_names()
        else:
            self._note_tensors_of_other_ranks()
            self._note_manual_sharding()
        return list(self._warnings.values())

    def _refuse_or_warn_of_differing_copies(
        self, chosen: SavedTensor, other: SavedTensor, is_likely_own: bool
    ) -> None:
        """Raise because two saved copies of a tensor differ, and either could be meant.

        Only warn if this rank seems to have kept its pipeline stage.
        """
        difference = (
            f"ranks {chosen.ranks[0]} and {other.ranks[0]} saved different values as "
            f"{format_path(chosen.path)}"
        )
        if chosen.mesh is not None and chosen.mesh == other.mesh:
            difference += ", though they are replicas"
        elif not is_likely_own:
            raise MisfitError(
                f"{difference}, as pipeline stages or groups of experts do, and it is not known "
                "which belong on this rank. Restore it on the ranks and the mesh that saved it. "
                "To change them, give each stage's tensors names of their own"
            )
        self._warnings.setdefault("copies", f"{difference}. These are rank {chosen.ranks[0]}'s")

    def _note_stages_with_same_names(self) -> None:
        """Prepare a warning if nothing but its mesh says which stage's values this rank gets."""
        namesake = find_namesake(self._step, self._index_rank, self._restored)
        if namesake is None:
            return
        rank, path = namesake
        self._warnings.setdefault(
            "copies",
            f"ranks {self._index_rank} and {rank} saved different values under the same names, "
            f"such as {format_path(path)}, as pipeline stages or groups of experts do. "
            f"These are rank {self._index_rank}'s, which is wrong if it runs another stage now. "
            "To have that checked, give each stage's tensors names of their own",
        )

    def _note_tensors_of_other_ranks(self) -> None:
        """Prepare a warning of tensors that the last rank saved and this rank will not restore.

        There is none if the last rank was in another pipeline stage.
        """
        if self._step.ranks[-1][INDEX] == self._step.ranks[self._index_rank][INDEX]:
            return
        last_rank_paths = self._step.list_paths(-1)
        extra_paths = last_rank_paths - self._step.list_paths(self._index_rank)
        if extra_paths and self._layer_paths <= last_rank_paths:
            self._warnings["entries"] = (
                f"only rank {self._index_rank}'s entries are read; "
                f"others have also {min(map(format_path, extra_paths))}"
            )

    def _note_manual_sharding(self) -> None:
        """Prepare a warning of plain tensors that differed between the ranks that saved them.

        A restore with another number of ranks loses some of these values.
        """
        saved_by = self._step.ranks
        for name, paths in self._unsharded_blobs.items():
            if len({ids.get(name) for ids in saved_by}) == 1:
                continue
            if name.endswith("large") or any(map(self._is_differing_matrix, paths)):
                self._warnings[name] = (
                    f"plain tensors in {format_path(paths[0][:1])} "
                    f"differ between the {len(saved_by)} ranks "
                    f"that saved them. These are rank {self._index_rank}'s: "
                    "only DTensors are put together"
                )

    def _is_differing_matrix(self, path: Path) -> bool:
        """Return whether the first or the last rank has saved another matrix than this one.

        Small vectors and scalars, such as running means and random states, differ in most jobs.
        """
        if len(self._restored[path]["shape"]) < 2:
            return False
        ranks = {0, self._index_rank, len(self._step.ranks) - 1}
        copies = self._step.list_copies(path, ranks)
        return any(not self._step.are_equal(copies[0], other) for other in copies[1:])

    def _list_own_chunks(self, leaf: Leaf) -> tuple[TensorChunk, ...]:
        return Holding(self._index_rank, leaf, self._step.ranks[self._index_rank]).list_chunks()

    def _list_candidate_copies(
        self, leaf: Leaf, path: Path, ranks: set[int] | None
    ) -> list[SavedTensor]:
        """Return the saved copies that could be the tensor `leaf`, with this rank's own first."""
        kind = (leaf["dtype"], tuple(leaf["shape"]))
        copies = [
            copy for copy in self._step.list_copies(path, ranks) if (copy.dtype, copy.shape) == kind
        ]
        return sorted(
            copies,
            key=lambda copy: (self._index_rank not in copy.ranks, copy.mesh != leaf.get("mesh")),
        )

    def _find_differing_copy(
        self, chosen: SavedTensor, copies: list[SavedTensor], boxes: list[Box], is_mesh_known: bool
    ) -> SavedTensor | None:
        """Return a saved copy whose values differ within `boxes`, preferably from another mesh."""
        for copy in sorted(copies, key=lambda copy: copy.mesh == chosen.mesh):
            if is_mesh_known and copy.mesh != chosen.mesh:
                continue
            if not self._step.are_equal(chosen, copy, boxes):
                return copy
        return None


def _have_pipeline_stages_moved(copies: list[SavedTensor], world: int) -> bool:
    """Return whether a job that has shrunk to `world` ranks must have given them other stages.

    All stages of a job have the same number of data-parallel replicas. If that would no longer
    hold with each rank in the stage that it saved, some ranks are in another one now.
    """
    # By a stage's values, the meshes that saved them. In format 2 their ranks stand for them.
    saved = defaultdict[Any, set[Any]](set)
    remaining = defaultdict[Any, set[Any]](set)
    for copy in copies:
        replica = copy.mesh or copy.ranks
        saved[copy.storage_key].add(replica)
        if max(copy.ranks) < world:
            remaining[copy.storage_key].add(replica)

    saved_counts = {len(replicas) for replicas in saved.values()}
    # Copies that all differ may be replicas that train apart, and a job can do with fewer of them.
    if len(saved_counts) > 1 or saved_counts == {1}:
        return False
    remaining_counts = {len(remaining[stage]) for stage in saved}
    return len(remaining_counts) > 1


def _is_covered(boxes: list[Box], chunks: Sequence[TensorChunk]) -> bool:
    """Return whether `chunks` cover each of `boxes` exactly once."""
    saved = [chunk.box for chunk in chunks]
    if saved == boxes:
        return True
    return not any(any(find_flaws(box, saved)) for box in boxes)
