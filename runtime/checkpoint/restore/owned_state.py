"""Merge the state of an optimizer whose ranks own different parameters, as Muon's do.

On another number of ranks, every rank gets every parameter's state, since the next owner is not
known. Only the owner updates its copy. So later saves carry the digests of what was handed out, by
which the next merge tells the stale copies from the owner's.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cache
from typing import Any

from runtime.base.hashing import stable_hash
from runtime.base.imports import get_imported
from runtime.base.tensors.local_shards import is_torch_instance
from runtime.checkpoint import optimizer_search
from runtime.checkpoint.format.index import (
    ARRAYS,
    MisfitError,
    Path,
    find_first_object,
    format_path,
    open_node,
    walk,
    walk_optimizer_dicts,
)
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.snapshot import HANDED_OUT, name_tensor

PathsByRank = dict[int, list[Path]]
"""The paths of the plain tensors that each rank has saved for one parameter."""

_LIBRARIES_WITH_WHOLE_STATE = ("torch.optim", "torch.distributed.optim", "accelerate.optimizer")
"""The classes that these export never divide a parameter's state. A subclass may do so."""


class StateMerger:
    """Merges the optimizers' dicts in the `node` that rank `own` has saved for one object."""

    def __init__(self, step: SavedStep, own: int, owner: Any, node: Any, path: Path) -> None:
        facts = node if isinstance(node, dict) else {}  # The node of a list has no further keys.
        _refuse_other_group_sizes(owner, facts, path)
        self._step = step
        self._own = own
        self._node = node
        self._path = path
        self._stale_digests = set(find_first_object(node).get(HANDED_OUT, ()))
        self._names = {name for group in facts.get("parameters", ()) for name in group}
        self._may_divide = _may_divide(owner, self._names)
        self._is_replica = cache(self._has_same_weights)
        self._read_states = cache(self._read_saved_states)

    def merge(self) -> list[int]:
        """Put each parameter's state from its owner into the node. Return the states' digests."""
        digests = []
        for inner_path, node in list(walk_optimizer_dicts(self._node)):
            # Leave out an optimizer that was saved as an object of its own. Its turn comes later.
            is_own_object = inner_path and "parameters" in node
            states = open_node(node)[1].get("state")
            if isinstance(states, dict) and "dict" in states and not is_own_object:
                digests += self._merge_states(states, (*self._path, *inner_path, "state"))
        return digests

    def _merge_states(self, node: Any, path: Path) -> list[int]:
        ranks = frozenset(range(len(self._step.ranks)))
        if self._names:
            ranks = self._step.summary.find_optimizer_ranks(self._path, self._node["parameters"])
        # For each parameter and each rank, list the paths of the plain tensors. The parts of a
        # quantized tensor record their own place, which is checked when they are assembled.
        held = defaultdict[Any, PathsByRank](dict)
        for tensor_path, rank in self._step.list_plain_tensors(path, ranks, self._own):
            if "parts" not in tensor_path[len(path) :]:
                held[tensor_path[len(path)]].setdefault(rank, []).append(tensor_path)

        owners = {key: self._choose_owner(by_rank) for key, by_rank in held.items()}
        has_other_owners = any(owner != self._own for owner in owners.values())
        if has_other_owners:
            self._take_from_owners(node, path, owners)

        # The digests cost a second read of the state, so leave them out if it has no owners.
        may_have_owners = self._may_divide or self._stale_digests or has_other_owners
        if not may_have_owners or self._is_updated_by_all(ranks, list(held.values())):
            return []
        return [self._digest(rank, held[key].get(rank, [])) for key, rank in owners.items()]

    def _take_from_owners(self, node: Any, path: Path, owners: dict[Any, int]) -> None:
        states = open_node(node)[1]
        for key, owner in owners.items():
            if owner != self._own:
                states[key] = self._read_states(owner, path)[key]
                _mark_leaves(states[key], owner)
        # Give all ranks one order. Their stale copies then lie in equal blocks of later saves,
        # which the next merge reads only once.
        node["dict"] = [[key, states[key]] for key in sorted(states, key=repr)]

    def _read_saved_states(self, rank: int, path: Path) -> dict[Any, Any]:
        nodes = dict(walk(self._step.read_index(rank)))
        return dict(open_node(nodes[path])[1])

    def _is_updated_by_all(self, ranks: frozenset[int], held: list[PathsByRank]) -> bool:
        """Return whether there are several ranks, and each has updated every parameter's state."""
        copies = [copy for paths_by_rank in held for copy in paths_by_rank.items()]
        if len(ranks) == 1 or any(self._is_stale(rank, paths) for rank, paths in copies):
            return False
        all_paths = {path for _, paths in copies for path in paths}
        return ranks.issubset(self._step.find_ranks_with(all_paths))

    def _choose_owner(self, paths_by_rank: PathsByRank) -> int:
        """Return the rank that has updated a parameter's state. Refuse if several have."""
        ranks = sorted(paths_by_rank, key=lambda rank: rank != self._own)
        updated = (rank for rank in ranks if not self._is_stale(rank, paths_by_rank[rank]))
        holders = filter(self._is_replica, updated)
        owner = next(holders, None)
        if owner is None:
            # No step has changed this state since it was handed out, so any copy will do.
            return next(filter(self._is_replica, ranks), self._own)
        for other in holders if self._may_divide else ():
            for path in paths_by_rank[other]:
                # Do not compare scalars, which cannot be divided. Under FSDP2, the step counts
                # would cost one read for each rank and parameter.
                leaf = self._step.read_leaves(owner).get(path)
                is_scalar = leaf is not None and not leaf["shape"]
                if not (is_scalar or self._step.is_same_tensor(path, owner, other)):
                    raise MisfitError(
                        f"ranks {owner} and {other} saved different values as {format_path(path)}, "
                        "as an optimizer does that divides its state. Resume on "
                        f"{len(self._step.ranks)} ranks, or leave the optimizer out of the state "
                        "to start it anew. If each rank may keep its own values, restore the "
                        "optimizer into None, and pass the result to its load_state_dict()"
                    )
        return owner

    def _is_stale(self, rank: int, paths: list[Path]) -> bool:
        return bool(self._stale_digests) and self._digest(rank, paths) in self._stale_digests

    def _digest(self, rank: int, paths: list[Path]) -> int:
        parts = [repr(path).encode() + self._step.hash_tensor(rank, path) for path in paths]
        return stable_hash(b"".join(sorted(parts)))

    def _has_same_weights(self, rank: int) -> bool:
        """Return False for a rank that trains another pipeline stage, or a model of its own."""
        return rank == self._own or all(
            self._step.is_same_tensor(path, self._own, rank)
            for path, leaf in self._step.read_leaves(self._own).items()
            if "mesh" not in leaf and name_tensor(path) in self._names
        )


def _refuse_other_group_sizes(owner: Any, node: Any, path: Path) -> None:
    """Refuse a wrapper that gives its optimizers only this rank's share of the parameters."""
    if "parameters" not in node or is_torch_instance(owner, "Optimizer"):
        return
    optimizers = optimizer_search.list_optimizers(owner)
    sizes = [len(group["params"]) for each in optimizers for group in each.param_groups]
    saved_sizes = list(map(len, node["parameters"]))
    if sizes and sizes != saved_sizes:
        raise MisfitError(
            f"{format_path(path)} has groups of {sizes} parameters, but was saved with "
            f"{saved_sizes}. Resume on as many ranks as saved it, or leave it out of the state"
        )


def _may_divide(owner: Any, names: set[str | None]) -> bool:
    """Return False for torch's own optimizers, whose ranks differ only as those of local SGD do."""
    if not is_torch_instance(owner, "Optimizer") and (not names or None in names):
        return True  # A wrapper may have given its optimizers slices of the model's parameters.
    libraries = filter(None, map(get_imported, _LIBRARIES_WITH_WHOLE_STATE))
    known = {kind for each in libraries for kind in vars(each).values() if isinstance(kind, type)}
    return any(type(each) not in known for each in optimizer_search.list_optimizers(owner))


def _mark_leaves(node: Any, rank: int) -> None:
    """Note in each leaf that its chunks lie in the blobs of `rank`."""
    for _, inner in walk(node):
        for kind in inner.keys() & {"tensor", *ARRAYS}:
            inner[kind]["rank"] = rank
