"""Find another pipeline stage whose saved tensors would fit a rank just as well as its own.

A step does not record which stage a rank ran, and neither does the state that is restored. If only
their meshes tell two stages apart, then only the program knows whether they have changed places,
and the restore can only warn.
"""

from __future__ import annotations

from collections.abc import Mapping

from runtime.base.tensors.local_shards import label_ranks
from runtime.checkpoint.format.index import Leaf, Path
from runtime.checkpoint.format.saved import SavedStep


def find_namesake(
    step: SavedStep, own: int, restored: Mapping[Path, Leaf]
) -> tuple[int, Path] | None:
    """Return a rank of another mesh that has saved other values under all names in `restored`.

    `restored` has the leaves that rank `own` reads. The path is that of a DTensor among them.
    """
    world = len(step.ranks)
    mesh_of_all = label_ranks(range(world))
    paths_by_blob: dict[str, Path] = {}
    for path, leaf in restored.items():
        if leaf.get("mesh") not in (None, mesh_of_all) and leaf["chunks"]:
            paths_by_blob.setdefault(leaf["chunks"][0]["blob"], path)
    if not paths_by_blob:
        return None

    # Leave out the restored numpy arrays. They cannot be compared with other ranks, since
    # `read_leaves` lists only tensors.
    tensor_paths = restored.keys() & step.list_paths(own)
    for blob, path in paths_by_blob.items():
        # Read only the index of the first rank that has each blob. Replicas on other meshes have
        # equal blobs, so that rank stands for all of them.
        first_holders: dict[str | None, int] = {}
        for rank, ids in enumerate(step.ranks):
            first_holders.setdefault(ids.get(blob), rank)

        own_holder = first_holders[step.ranks[own][blob]]
        own_mesh = step.read_leaves(own_holder).get(path, restored[path]).get("mesh")
        for rank in _sample_ranks(own, world):
            holder = first_holders[step.ranks[rank].get(blob)]
            leaves = step.read_leaves(holder)
            would_fit = all(
                name in leaves and leaves[name]["shape"] == restored[name]["shape"]
                for name in tensor_paths
            )
            if would_fit and leaves[path].get("mesh") != own_mesh:
                return holder, path
    return None


def _sample_ranks(own: int, world: int) -> list[int]:
    """List the ranks whose distance from `own` is a power of two.

    Whatever the size of a stage, they include a rank of the next stage and one of the previous.
    Reading all indexes instead would cost each rank the number of ranks times that of tensors.
    """
    distances = [1 << power for power in range(world.bit_length())]
    ranks = [own + sign * distance for distance in distances for sign in (1, -1)]
    return [rank for rank in ranks if 0 <= rank < world]
