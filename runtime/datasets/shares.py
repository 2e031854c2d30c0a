"""Divide shards or files among workers: balanced, with the fewest moves, and the same everywhere.

The workers are added one by one, and each takes its share from those that have most. So the answer
for 101 workers differs from that for 100 only in what the last one has, and nobody has to remember
the earlier answer.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache

from runtime.base.checks import check_int
from runtime.base.pickles import pickle_by_public_name
from runtime.datasets.order import make_shuffled_order
from runtime.datasets.ring import check_weight
from runtime.errors import MisuseError, join_names

MAX_SHARDS = 1_000_000
_MAX_SKIPPED_DONORS = 16
"""About how many workers a new one skips, as their items are too large, before it stops taking."""
WeightChanges = tuple[tuple[str, float], ...]
"""Pairs of a worker and its weight, in the order in which they were set. Weight 0 removes it."""


class _Division:
    """A balanced assignment of items (shards or files) to workers.

    The items are numbered by their sizes, the largest first.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self._item_sizes = sizes
        self.shares: dict[str, list[int]] = {}
        self._load_by_worker: dict[str, int] = {}
        self._weight_by_worker: dict[str, float] = {}
        self._join_order_by_worker: dict[str, int] = {}
        """The order in which the workers came. It breaks ties, so that names do not count."""
        self._donor_heap: list[tuple[float, int, str]] = []
        """A heap of those that have more than one item, the fullest first."""

    def change(self, worker: str, weight: float) -> None:
        """Add a worker, change its weight, or with weight 0 remove it."""
        if self._weight_by_worker.get(worker, 0) == weight:
            return
        if worker in self.shares:
            self._remove_worker(worker)
        if weight:
            self._add_worker(worker, weight)

    def _add_worker(self, new: str, weight: float) -> None:
        """Add a worker, and move small items to it from the most loaded ones while that evens the
        load.
        """
        own = [] if self.shares else list(range(len(self._item_sizes)))
        self._join_order_by_worker.setdefault(new, len(self._join_order_by_worker))
        self.shares[new] = own
        self._weight_by_worker[new] = weight
        self._load_by_worker[new] = sum(self._item_sizes) if own else 0
        passed_over = [new]
        while self._donor_heap and len(passed_over) < _MAX_SKIPPED_DONORS:
            negated_fullness, _, giver = heapq.heappop(self._donor_heap)
            size = self._item_sizes[self.shares[giver][-1]]
            if (self._load_by_worker[new] + size) / weight >= -negated_fullness:
                passed_over.append(giver)
                continue
            own.append(self.shares[giver].pop())
            self._load_by_worker[new] += size
            self._load_by_worker[giver] -= size
            self._offer_as_donor(giver)
        own.sort()
        for worker in passed_over:
            self._offer_as_donor(worker)

    def _remove_worker(self, removed_worker: str) -> None:
        """Remove a worker, and give each of its items to the emptiest of the others."""
        orphaned_items = self.shares.pop(removed_worker)
        del self._weight_by_worker[removed_worker]
        takers = sorted(
            (self._compute_load_per_weight(worker), self._join_order_by_worker[worker], worker)
            for worker in self.shares
        )
        for item in orphaned_items if takers else ():
            _, number, taker = takers[0]
            self.shares[taker].append(item)
            self._load_by_worker[taker] += self._item_sizes[item]
            heapq.heapreplace(takers, (self._compute_load_per_weight(taker), number, taker))
        self._donor_heap = []
        for worker, share in self.shares.items():
            share.sort()
            self._offer_as_donor(worker)

    def _offer_as_donor(self, worker: str) -> None:
        """Put a worker on the heap from which new workers take items, if it can spare one."""
        if len(self.shares[worker]) > 1:
            giver = (
                -self._compute_load_per_weight(worker),
                -self._join_order_by_worker[worker],
                worker,
            )
            heapq.heappush(self._donor_heap, giver)

    def _compute_load_per_weight(self, worker: str) -> float:
        return self._load_by_worker[worker] / self._weight_by_worker[worker]


@lru_cache(4)
def _divide_among_workers(
    sizes: tuple[int, ...] | int, changes: WeightChanges
) -> Mapping[str, list[int]]:
    """Return each worker's items. `sizes` has the largest first, or counts equal items."""
    division = _Division([1] * sizes if isinstance(sizes, int) else sizes)
    for change in changes:
        division.change(*change)
    return division.shares


def resolve_worker_id(worker: int | str, changes: WeightChanges) -> str:
    """Return a worker's id. A number is a rank: workers count in the order of their coming."""
    known = list(dict(changes))
    if worker in known:
        return worker
    if isinstance(worker, str) or check_int("worker_rank", worker, 0) >= len(known):
        names = join_names(list(map(str, known)), 8)
        raise MisuseError(f"there is no worker {worker!r}; there are {len(known)}: {names}")
    return known[worker]


def compute_share(
    worker: int | str,
    changes: WeightChanges,
    order: Sequence[int],
    sizes: Sequence[int] | None = None,
) -> list[int]:
    """Return the items of `order` that fall to a worker, in that order; none if it was removed.

    `sizes` has the size of each item. Without it, all are equal.
    """
    worker = resolve_worker_id(worker, changes)
    if sizes is None:
        return [
            order[place] for place in _divide_among_workers(len(order), changes).get(worker, ())
        ]
    ranked = sorted(order, key=lambda item: -sizes[item])
    shares = _divide_among_workers(tuple(max(1, sizes[item]) for item in ranked), changes)
    own = {ranked[place] for place in shares.get(worker, ())}
    return [item for item in order if item in own]


@pickle_by_public_name
class ShardManager:
    """Assigns shards locally, as a `DatasetRegistry` would.

    Add and remove workers in the same order in every process, so that all processes get the same
    assignments. A `ShardManager` does not notice when a worker dies.
    """

    def __init__(
        self,
        dataset_id: str,
        total_shards: int,
        workers: Iterable[str] = (),
        seed: int | None = None,
        shuffle: bool = False,
    ) -> None:
        self.dataset_id = dataset_id
        self.total_shards = check_int("total_shards", total_shards, 0)
        if self.total_shards > MAX_SHARDS:
            raise MisuseError(f"total_shards={total_shards}: at most {MAX_SHARDS:,} are allowed")
        if isinstance(workers, int | str):
            raise MisuseError(f"workers={workers!r}: give a list of ids, or range(n)")
        self._seed = check_int("seed", seed or 0, 0) if shuffle else None
        self._changes: WeightChanges = tuple((worker, 1) for worker in workers)

    def add_worker(self, worker_id: str, weight: float = 1) -> None:
        """Add a worker, which takes its shards from the other workers. No other shard moves."""
        self._changes += ((worker_id, check_weight(weight)),)

    def remove_worker(self, worker_id: str) -> None:
        """Give a worker's shards to the other workers, and move no other shard."""
        self._changes += ((resolve_worker_id(worker_id, self._changes), 0),)

    def assign_shards(self, epoch: int, worker: int | str) -> list[int]:
        """Return the shards of a worker, given by id or rank.

        With equal weights, shares differ by at most one shard.
        """
        order = make_shuffled_order(self.total_shards, self._seed, check_int("epoch", epoch, 0))
        return compute_share(worker, self._changes, order)
