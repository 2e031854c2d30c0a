"""Judge the events of one round, from all ranks. A worker reports its own faults as events."""

import itertools
from collections import Counter, defaultdict

SHARD_COUNT = 100


def list_faults(events):
    """Return a sentence for each promise that the events break."""
    by_kind = defaultdict(list)
    for kind, *details in events:
        by_kind[kind].append(details)
    return [
        *(f"{kind}: {detail}" for kind, detail in by_kind["fault"]),
        *_check_items(by_kind["put"], by_kind["got"]),
        *_check_lock(by_kind["held"]),
        *_check_barriers(by_kind["arrived"], by_kind["passed"]),
        *_check_key(by_kind["wrote"], by_kind["counted"]),
        *_check_shards(by_kind["shard"]),
    ]


def _check_items(puts, gets):
    got_counts = Counter(tuple(key) for key, _ in gets)
    for key, has_gone_in in puts:
        # Nobody knows whether the items of a cancelled put went in.
        allowed = {True: [1], False: [0], None: [0, 1]}[has_gone_in]
        if got_counts[tuple(key)] not in allowed:
            yield f"item {key} came {got_counts[tuple(key)]} times"

    last_numbers = {}
    for (*producer, number), is_ordered in gets:
        if is_ordered and number < last_numbers.get(tuple(producer), 0):
            yield f"item {number} of producer {producer} came out of order"
        last_numbers[tuple(producer)] = number


def _check_lock(holds):
    for (_, earlier), (_, later) in itertools.pairwise(sorted(holds)):
        if later <= earlier:
            yield f"the lock's number went from {earlier} to {later}"


def _check_barriers(arrivals, passes):
    # Compare the clocks of all ranks, since test hosts share the kernel of one machine.
    for name, passed_at in passes:
        if any(other == name and arrived_at > passed_at for other, arrived_at in arrivals):
            yield f"barrier {name} was passed before all had arrived"


def _check_key(writes, totals):
    sure_counts = Counter(value for value, is_sure in writes if is_sure)
    tried = {value for value, _ in writes}
    for value in range(1, max([total for (total,) in totals], default=0) + 1):
        if sure_counts[value] > 1:
            yield f"two writes of {value} have succeeded"
        if value not in tried:
            yield f"a write of {value} was reported as failed, and took effect"


def _check_shards(shards):
    read_counts = Counter(shard for (shard,) in shards)
    for shard in range(SHARD_COUNT if shards else 0):
        if read_counts[shard] != 1:
            yield f"shard {shard} was read {read_counts[shard]} times"
