"""Watch the workers of this host from outside, and look at them when asked.

Once a second the inspector reads a few counters of each worker, which does not disturb it. A *look*
asks for stacks as well (`worker_looks.py`). `job_looks.py` puts the answers of all hosts together.

An error here is logged, and ends only that sample or that look.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from runtime.agent.inspection import look_messages, watcher_client
from runtime.agent.inspection.child_looks import look_at_children
from runtime.agent.inspection.connection_looks import look_at_connections
from runtime.agent.inspection.inspected import InspectedWorker, ServerHealth, WorkerSupervisor
from runtime.agent.inspection.outside_stacks import OutsideStackReader, read_process_state
from runtime.agent.inspection.worker_looks import look_at_worker, look_through_watcher
from runtime.agent.inspection.wrapped_pythons import find_watched_python
from runtime.base.awake_clock import AwakeClock
from runtime.base.concurrency import aio
from runtime.base.messages import decode, encode
from runtime.base.wall_clock import read_wall_clock
from runtime.calls.endpoint import Endpoint
from runtime.diagnosis.activity import SAMPLE_INTERVAL_S, ActivityTracker, Sample
from runtime.diagnosis.look_packing import pack_look
from runtime.diagnosis.looks import JobLook, WorkerActivity, WorkerLook
from runtime.diagnosis.slowness.arrival_times import (
    ClockOffset,
    StepWaits,
    WorldSummary,
    WorldTimes,
)
from runtime.diagnosis.slowness.host_waits import HostReading
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes import proctable
from runtime.status.progress import read_progress
from runtime.status.pulse import read_pulse

logger = logging.getLogger(__name__)


_ARRIVALS_TIMEOUT_S = 2.0

_PAUSE_PER_SAMPLING_SECOND = 9
"""How long samples pause for each second of CPU time that they have used. So they take at most a
tenth of the agent's time, also on a host with a thousand workers."""


class HostInspector(aio.Service):
    """Knows what the workers of this host are doing, and tells the agents that ask."""

    def __init__(
        self,
        endpoint: Endpoint,
        supervisor: WorkerSupervisor,
        on_sample: Callable[[WorkerSpec, Sample], None] | None = None,
    ) -> None:
        super().__init__("inspector")
        self._supervisor = supervisor
        self._on_sample = on_sample
        """This gets each sample, with the spec of its worker."""
        self._clock = AwakeClock(SAMPLE_INTERVAL_S)
        self._trackers: dict[tuple[str, int], ActivityTracker] = {}
        """The tracker of each running process, by its peer name and its pid."""
        self._sampling_paused_until = 0.0
        self._stack_reader = OutsideStackReader()
        self._work_under_way: dict[tuple[str, ...], asyncio.Task[Any]] = {}
        """By the kind of work and the addresses of its workers, the task that is doing it."""
        self._reading = HostReading()
        """The reading that was last summarized, until its waits have been measured."""
        endpoint.export(look_messages.METHOD, self._serve_request)

    async def _on_start(self) -> None:
        self.serve(self._sample_regularly(), "samples")

    def list_activity(self) -> list[WorkerActivity]:
        """Return the current activity of each worker on this host, without disturbing it."""
        return [activity for _, activity in self._sample_workers()]

    async def look(
        self,
        names: Collection[str] | None = None,
        *,
        children: bool = True,
        watchers_only: bool = False,
    ) -> list[WorkerLook]:
        """Look at the workers with these names, or at all. This takes about a second at most.

        With `watchers_only`, a worker whose watcher does not answer is left alone, and has no
        stacks.
        """
        sampled = [
            (worker, activity)
            for worker, activity in self._sample_workers()
            if names is None or activity.name in names
        ]
        worker_looks = asyncio.gather(
            *(self._look_at_worker(worker, activity, watchers_only) for worker, activity in sampled)
        )
        if not children:
            return await worker_looks

        workers = [worker for worker, _ in sampled]
        look_at_them = partial(look_at_children, workers, self._stack_reader)
        looks, children_by_pid = await asyncio.gather(
            worker_looks, self._run_once("look at the children", workers, look_at_them)
        )
        look_at_sockets = partial(look_at_connections, workers, children_by_pid or {})
        connections_by_pid = await self._run_once("look at the sockets", workers, look_at_sockets)
        if connections_by_pid:
            looks = [
                replace(look, connections=connections_by_pid[look.activity.pid]) for look in looks
            ]
        if children_by_pid is None:
            return [replace(look, are_children_missing=True) for look in looks]
        return [replace(look, children=tuple(children_by_pid[look.activity.pid])) for look in looks]

    # -- samples ----------------------------------------------------------------------------------

    async def _sample_regularly(self) -> None:
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            try:
                self._sample_workers()
            except Exception:
                logger.exception("the workers could not be sampled")

    def _sample_workers(self) -> list[tuple[InspectedWorker, WorkerActivity]]:
        """Sample each worker, and forget the processes that have exited.

        While the samples pause, only new workers get one, and the others keep their last.
        """
        now = time.monotonic()
        self._clock.tick(now)
        is_paused = now < self._sampling_paused_until
        cpu_s_before = time.thread_time()

        trackers = {}
        sampled = []
        for worker in self._list_workers():
            known_tracker = self._trackers.get((worker.spec.peer, worker.pid))
            tracker = known_tracker or self._make_tracker(worker)
            trackers[worker.spec.peer, worker.pid] = tracker
            if known_tracker is None or not is_paused:
                sample = _take_sample(worker)
                tracker.add(sample)
                if self._on_sample is not None:
                    self._on_sample(worker.spec, sample)
            sampled.append((worker, tracker.describe()))
        self._trackers = trackers

        if not is_paused:
            used_s = time.thread_time() - cpu_s_before
            self._sampling_paused_until = time.monotonic() + _PAUSE_PER_SAMPLING_SECOND * used_s
        return sampled

    def _list_workers(self) -> list[InspectedWorker]:
        return [find_watched_python(worker) for worker in self._supervisor.list_inspected_workers()]

    def _make_tracker(self, worker: InspectedWorker) -> ActivityTracker:
        info = worker.spec.info
        identity = WorkerActivity(
            info.name, info.role, info.rank, info.host, worker.pid, worker.spec.incarnation
        )
        return ActivityTracker(identity, worker.started_at, self._clock)

    # -- looks ------------------------------------------------------------------------------------

    async def _look_at_worker(
        self, worker: InspectedWorker, activity: WorkerActivity, watchers_only: bool
    ) -> WorkerLook:
        """Look at one worker without its children."""
        if watchers_only:
            work = partial(look_through_watcher, worker, activity)
            look = await self._run_once("quick look", [worker], work)
        else:
            work = partial(look_at_worker, worker, activity, self._stack_reader)
            look = await self._run_once("look", [worker], work)
        if look is not None:
            # Count the I/O bytes after fetching the stacks. The worker's watcher thread reads
            # source files for its first answer, which must not show up as I/O of the worker between
            # two samples.
            return replace(look, io_bytes=proctable.count_io_bytes(worker.pid))
        process_state, _ = read_process_state(worker.pid)
        return WorkerLook(activity, process_state, stack_problem="its agent has had an error")

    async def _run_once[T](
        self, kind: str, workers: Sequence[InspectedWorker], work: Callable[[], Awaitable[T]]
    ) -> T | None:
        """Return the result of `work`, or None if it fails.

        If this kind of work is under way for the same workers, wait for that instead. So looks that
        overlap share their answers, and never signal a worker at the same time.
        """
        key = (kind, *(worker.spec.address for worker in workers))

        async def run() -> T | None:
            try:
                return await work()
            except Exception:
                logger.exception("a %s has failed", kind)
                return None
            finally:
                del self._work_under_way[key]

        if key not in self._work_under_way:
            self._work_under_way[key] = self.spawn(run(), kind)
        # The task goes on if this look is cancelled, since others may be waiting for it.
        result: T | None = await asyncio.shield(self._work_under_way[key])
        return result

    async def _summarize_arrivals(self, clock: ClockOffset) -> dict[str, WorldSummary]:
        """Ask all watchers at once, and leave out the workers whose watchers do not answer."""
        specs = [worker.spec for worker in self._list_workers()]
        questions = [watcher_client.fetch_arrivals(spec, _ARRIVALS_TIMEOUT_S) for spec in specs]
        answers = await asyncio.gather(*questions)
        workers = {
            spec.info.name: answer for spec, answer in zip(specs, answers, strict=True) if answer
        }
        self._reading = HostReading()
        return await asyncio.to_thread(self._reading.summarize, workers, clock)

    async def _measure_waits(self, times: dict[str, WorldTimes]) -> dict[str, list[StepWaits]]:
        reading = self._reading
        self._reading = HostReading()
        return await asyncio.to_thread(reading.measure_waits, times)

    async def _serve_request(self, data: object) -> Any:
        """Carry out the request of an agent, and return the encoded answer."""
        request: look_messages.InspectorRequest = decode(data, look_messages.InspectorRequest)
        match request:
            case look_messages.ListActivity():
                return encode(self.list_activity())
            case look_messages.LookAtWorkers():
                workers = await self.look(
                    request.names, children=request.children, watchers_only=request.watchers_only
                )
                return encode(pack_look(JobLook(workers)))
            case look_messages.SummarizeArrivals(clock):
                return encode(await self._summarize_arrivals(clock))
            case look_messages.MeasureWaits(times_by_world):
                return encode(await self._measure_waits(times_by_world))
            case look_messages.ReadClock():
                return read_wall_clock()
            case look_messages.KillWorker(name, incarnation, cause, evidence):
                return self._supervisor.kill_with_cause(name, incarnation, cause, evidence)


def _take_sample(worker: InspectedWorker) -> Sample:
    stats = proctable.read_process(worker.pid)
    server = worker.server or ServerHealth()
    return Sample(
        step=read_progress(worker.spec).get("step"),
        pulse=read_pulse(worker.spec),
        cpu_s=stats.cpu_s if stats else 0.0,
        memory_bytes=stats.memory_bytes if stats else 0,
        output_at=worker.output_at,
        server_address=server.address,
        unanswered_since=server.unanswered_since,
        at=time.monotonic(),
    )
