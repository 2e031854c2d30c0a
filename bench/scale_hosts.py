"""Make up what the workers of a large job are doing, for the agents that look at them.

Each made-up host has a real `HostInspector`, which serves the requests of the master. Only what it
would read from the processes of its workers is replaced.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from types import SimpleNamespace
from typing import Any

from bench.scale_job import ROLE, list_ranks, name_host, name_worker
from bench.scale_recorders import STEP_S, FlightRecorders, Reading
from runtime.agent.inspection.inspector import HostInspector
from runtime.base.wait_records import OpenWait
from runtime.diagnosis.looks import WorkerActivity, WorkerLook
from runtime.diagnosis.rank_blocks import fold_ranks
from runtime.diagnosis.slowness.arrival_times import (
    ClockOffset,
    StepWaits,
    WorldSummary,
    WorldTimes,
)
from runtime.diagnosis.worker_state import (
    DEFAULT_GROUP,
    SOME_COLLECTIVE,
    Collective,
    ProcessGroupState,
    StackFrame,
    ThreadStack,
    WorkerState,
)
from runtime.status.messages import HostProcesses, WorkerProcessStatus

STEP = 500
_COLLECTIVES_DONE = 50_000
_LOOK_S = 0.1
"""How long the workers of a host take to answer."""
_METRICS = {"loss": 1.5, "lr": 1e-5, "grad_norm": 0.3, "tokens": 1e6}

_PACKAGES = "/venv/lib/python3.11/site-packages"
_USER_FRAMES = tuple(
    StackFrame("/data/train.py", 10 + depth, f"function{depth}", f"function{depth + 1}()", True)
    for depth in range(3)
)
_TORCH_FRAMES = tuple(
    StackFrame(f"{_PACKAGES}/torch/nn/modules/module.py", 100 + depth, f"call{depth}")
    for depth in range(25)
)
_IN_COLLECTIVE = (
    StackFrame(f"{_PACKAGES}/torch/distributed/distributed_c10d.py", 3000, "all_reduce"),
    *_TORCH_FRAMES,
    *_USER_FRAMES,
)
_IN_LOADER = (StackFrame("/data/data.py", 88, "load_batch", "file.read()", True), *_USER_FRAMES)
_IN_BARRIER = (
    StackFrame(f"{_PACKAGES}/runtime/base/concurrency/futures.py", 100, "result"),
    *_USER_FRAMES,
)
_IDLE_FRAMES = tuple(
    StackFrame("/usr/lib/python3.11/threading.py", 300 + depth, "wait") for depth in range(4)
)
_IDLE_THREADS = tuple(
    ThreadStack(f"Thread-{number}", _IDLE_FRAMES, number, is_daemon=True) for number in (2, 3)
)
_NUMBERS_BY_CALL_PATH = {
    f"train.py:{line} in step": list(range(_COLLECTIVES_DONE - 500 + line, _COLLECTIVES_DONE, 3))
    for line in range(3)
}


class Training:
    """The state of all ranks. They make progress, unless some of them sleep in their loader."""

    def __init__(self, world: int) -> None:
        self._member_blocks = fold_ranks(tuple(range(world)))
        self._read_clock = asyncio.get_running_loop().time
        self._sleeping_ranks: Collection[int] = ()
        self._slept_at = 0.0
        self._is_at_barrier = False
        self.recorders = FlightRecorders(self._describe_group(0))
        self.reports_collectives = False
        """The master reads the flight recorders only while this is true."""

    def put_to_sleep(self, ranks: Collection[int], *, is_at_barrier: bool = False) -> None:
        """Let some ranks sleep. The others wait for them in a collective, or at a barrier."""
        self._sleeping_ranks = ranks
        self._slept_at = self._read_clock()
        self._is_at_barrier = is_at_barrier

    def wake_up(self) -> None:
        self._sleeping_ranks = ()

    def describe_activity(self, node: int, rank: int) -> WorkerActivity:
        now = self._read_clock()
        idle_s = now - self._slept_at if self._sleeping_ranks else 0.5
        is_asleep = rank in self._sleeping_ranks
        return WorkerActivity(
            name=name_worker(rank),
            role=ROLE,
            rank=rank,
            host=name_host(node),
            pid=1000 + rank,
            age_s=now + STEP * STEP_S,
            step=STEP,
            step_age_s=idle_s,
            step_time_s=STEP_S,
            idle_s=idle_s,
            usual_gap_s=1.0,
            longest_gap_s=3.0,
            pulse_age_s=0.4,
            output_age_s=9.0,
            is_waiting=not is_asleep,
            cpu_percent=0.0 if is_asleep else 99.0,
            memory_bytes=9 << 30,
            waiting_for="" if is_asleep else SOME_COLLECTIVE,
            progress_count=900,
            collectives_done=_COLLECTIVES_DONE if self.reports_collectives else 0,
            has_process_group=True,
        )

    def describe_state(self, activity: WorkerActivity) -> WorkerState:
        rank = activity.rank
        waited_s = activity.idle_s or 0.0
        waits: tuple[OpenWait, ...] = ()
        if rank in self._sleeping_ranks:
            frames = _IN_LOADER
            group = self._describe_group(rank, _COLLECTIVES_DONE)
        elif self._sleeping_ranks and self._is_at_barrier:
            frames = _IN_BARRIER
            group = self._describe_group(rank, _COLLECTIVES_DONE)
            waits = (OpenWait("barrier", "barrier 'barrier'", seconds=waited_s, thread=1),)
        else:
            frames = _IN_COLLECTIVE
            number = _COLLECTIVES_DONE + 1
            entered = Collective(
                number, "all_reduce", ((1000,),), ("Float",), waited_s, _USER_FRAMES
            )
            # A rank adds the call paths only if its collective has been open for a moment.
            paths = _NUMBERS_BY_CALL_PATH if self._sleeping_ranks else {}
            group = self._describe_group(rank, number, (entered,), paths)
        stacks = (ThreadStack("MainThread", frames, thread=1, is_main=True), *_IDLE_THREADS)
        return WorkerState(stacks, waits, groups=(group,), has_started_cuda=True)

    def _describe_group(self, rank: int, *position: Any) -> ProcessGroupState:
        world = "10.0.0.1:29500"
        return ProcessGroupState("0", DEFAULT_GROUP, self._member_blocks, rank, world, *position)


class MadeUpInspector(HostInspector):
    """The inspector of one host, which finds its workers as `training` describes them."""

    def __init__(self, endpoint: Any, node: int, training: Training) -> None:
        super().__init__(endpoint, SimpleNamespace(list_inspected_workers=list))
        self._node = node
        self._training = training
        self._reading: Reading

    def list_activity(self) -> list[WorkerActivity]:
        ranks = list_ranks(self._node)
        return [self._training.describe_activity(self._node, rank) for rank in ranks]

    async def look(self, names: Collection[str] | None = None, **_: bool) -> list[WorkerLook]:
        await asyncio.sleep(_LOOK_S)
        looks = []
        for activity in self.list_activity():
            if names is None or activity.name in names:
                state = self._training.describe_state(activity)
                looks.append(WorkerLook(activity, "asleep", state=state, stack_source="watcher"))
        return looks

    async def _summarize_arrivals(self, clock: ClockOffset) -> dict[str, WorldSummary]:
        self._reading = self._training.recorders.read(self._node)
        return await self._reading.summarize(self._node, clock)

    async def _measure_waits(self, times: dict[str, WorldTimes]) -> dict[str, list[StepWaits]]:
        return await self._reading.measure_waits(times)

    def describe_processes(self) -> HostProcesses:
        """Return the host's part of a status."""
        return HostProcesses(1, list_workers(self._node), [], self.list_activity())


def list_workers(node: int) -> list[WorkerProcessStatus]:
    ranks = list_ranks(node)
    return [
        WorkerProcessStatus(name_worker(rank), 0, 1000 + rank, STEP, _METRICS) for rank in ranks
    ]


def read_steps(node: int) -> dict[str, int]:
    return {name_worker(rank): STEP for rank in list_ranks(node)}
