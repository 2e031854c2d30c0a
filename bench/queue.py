"""Measure a `DataQueue` with one producer and one consumer, each in a process of its own.

Items of 1 KiB one by one and in batches of 100; how long an item takes from the call of `put` to a
consumer that waits in `get`; and items of 1 MiB, against the same bytes as the argument of a call
(as in `bench.tensor`). A server of asyncio streams and `multiprocessing.Queue` stand beside it for
comparison.
"""

from __future__ import annotations

import functools
import sys

from bench import common, tensor
from bench.common import Goal, Side
from bench.raw_bulk import WARM
from bench.raw_queue import BATCH, LARGE, ONE, WAKE_P50

STREAM = "stream server"
MP = "multiprocessing.Queue"
ARGUMENT = "argument of a call"
BLOCKING = "blocking"
ASYNC = "async"
AHEAD = "async, 100 puts ahead"
APART = "async, owner apart"


def run_raw(kind: str) -> dict[str, float]:
    servers = [] if kind == "mp" else ["serve stream", "serve produce"]
    return common.run_programs("bench.raw_queue", servers, f"call {kind}")


def run_job(mode: str, place: str = "consumer") -> dict[str, float]:
    """Run one turn of a launched job. `queue_job` explains `mode` and `place`."""
    roles = "".join(
        common.format_role(role, f"-m bench.queue_job {role} {mode} {place}", driver=True)
        for role in ("producer", "consumer")
    )
    if place == "apart":
        roles += common.format_role("owner", "bench.queue_job:Owner")
    return common.run_job(roles)


def run_as_argument() -> dict[str, float]:
    return {LARGE: tensor.run_job(1)[WARM]}


def main() -> int:
    """Compare all ways to use the queue with the plain queues, and return the exit code."""
    options = common.parse_options(__doc__ or "", turns=5, quick=2)
    sides = [
        Side(STREAM, functools.partial(run_raw, "stream")),
        Side(MP, functools.partial(run_raw, "mp")),
    ]
    goals = []
    if not options.without_ours:
        sides += [
            Side(ARGUMENT, run_as_argument),
            Side(BLOCKING, functools.partial(run_job, "blocking")),
            Side(ASYNC, functools.partial(run_job, "async")),
            Side(AHEAD, functools.partial(run_job, "ahead")),
            Side(APART, functools.partial(run_job, "async", "apart")),
        ]
    for side in (BLOCKING, ASYNC, AHEAD):
        goals += [
            Goal(ONE, side, STREAM, 0.5, at_least=True),
            Goal(BATCH, side, STREAM),
            Goal(LARGE, side, ARGUMENT),
        ]
        if side != AHEAD:
            goals.append(Goal(WAKE_P50, side, absolute=1000))
    figures = common.take_turns("queue: one producer, one consumer", sides, options.turns, goals)
    return common.report([figures], as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
