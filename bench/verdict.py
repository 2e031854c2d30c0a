"""Measure how long a verdict on a large job takes: decoding three looks, judging and formatting.

Run it as `python -m bench.verdict [WORKERS]`. The goal is 2 s of CPU time for 512 workers.

The workers are simulated. Each has a main thread of 60 frames, as under transformers' Trainer, and
four more threads.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

import msgspec

from runtime.base.messages import decode, encode
from runtime.base.wait_records import QueueLevel
from runtime.diagnosis.judging import judge
from runtime.diagnosis.look_packing import PackedLook, pack_look, unpack_look
from runtime.diagnosis.screens import format_verdict, format_why
from runtime.diagnosis.worker_state import ThreadStack
from tests.support.simulated_looks import (
    BLOCKED,
    SimulatedWorker,
    in_library,
    in_user_code,
    make_role,
    make_trainers,
    make_waiting_trainers,
    take_looks,
)

GOAL_S = 2.0
GOAL_WORKERS = 512


def make_late_rank(count: int) -> list[SimulatedWorker]:
    return make_waiting_trainers(count, late=count // 3)


def make_late_half(count: int) -> list[SimulatedWorker]:
    """Let every other rank wait for all the rest, each of which is at a line of its own."""
    return [
        trainer.enter() if trainer.rank % 2 else trainer.run("load_batch", trainer.rank)
        for trainer in make_trainers(count)
    ]


def make_circle(count: int) -> list[SimulatedWorker]:
    return [
        trainer.wait("lock", [f"trainer-{(trainer.rank + 1) % count}"], f"lock {trainer.rank}")
        for trainer in make_role("trainer", count)
    ]


def make_chain_of_roles(count: int) -> list[SimulatedWorker]:
    """Let trainers wait for a queue, whose producers wait for one stuck server."""
    trainers = make_role("trainer", count // 2)
    rollouts = make_role("rollout", count // 2 - 1)
    (reward,) = make_role("reward", 1)
    producers = tuple(rollout.name for rollout in rollouts)
    trainers[0].queues.append(QueueLevel("samples", "trainer-0", 0, 64, producers))
    for trainer in trainers:
        trainer.wait("queue get", ["trainer-0"], queue="samples")
    for rollout in rollouts:
        rollout.wait("call", [reward.name], "reward.score()")
        reward.serve("score", rollout.name, in_user_code("score", 52), thread=0)
    return [*trainers, *rollouts, reward]


def deepen_stacks(worker: SimulatedWorker) -> None:
    for depth in range(57):
        worker.frames += in_library("torch/nn/modules/module.py", f"_call_impl_{depth}")
    for thread in range(100, 104):
        worker.other_stacks.append(ThreadStack(f"Thread-{thread}", BLOCKED * 6, thread))


def measure(make_job: Callable[[int], list[SimulatedWorker]], count: int) -> float:
    """Print the times for one job, and return their sum."""
    workers = make_job(count)
    for worker in workers:
        deepen_stacks(worker)
    messages = [msgspec.msgpack.encode(encode(pack_look(look))) for look in take_looks(workers)]

    started_at = time.process_time()
    looks = [unpack_look(decode(msgspec.msgpack.decode(data), PackedLook)) for data in messages]
    decoded_at = time.process_time()
    verdict = judge(looks, ["trainer"])
    judged_at = time.process_time()
    screens = [format_verdict(verdict, "job"), format_why(verdict, "job")]
    ended_at = time.process_time()

    line_count = max(len(screen.splitlines()) for screen in screens)
    print(
        f"{make_job.__name__.removeprefix('make_'):15} {verdict.verdict:9}"
        f"decode {decoded_at - started_at:.2f} s, judge {judged_at - decoded_at:.2f} s, "
        f"format {ended_at - judged_at:.2f} s, {line_count} lines"
    )
    return ended_at - started_at


def main() -> int:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else GOAL_WORKERS
    jobs = [make_late_rank, make_late_half, make_circle, make_chain_of_roles]
    longest_s = max(measure(make_job, count) for make_job in jobs)
    print(f"{count} workers: at most {longest_s:.2f} s")
    return int(count <= GOAL_WORKERS and longest_s > GOAL_S)


if __name__ == "__main__":
    sys.exit(main())
