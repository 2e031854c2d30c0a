"""Ask a job for what the page shows. Nothing is asked unless somebody is reading the page."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from runtime.base.wait_records import QueueLevel
from runtime.base.wall_clock import read_wall_clock
from runtime.dashboard import charts, details, history, logs
from runtime.dashboard.cache import AnswerCache, CachedAnswer
from runtime.dashboard.failures import ErrorReader, FailureRow, list_failures
from runtime.dashboard.overview import JobSnapshot
from runtime.diagnosis.verdicts import Verdict
from runtime.errors import MisuseError, RuntimeFault
from runtime.launcher.admin import job_client
from runtime.launcher.admin.host_search import load_learned_hosts
from runtime.status import screens
from runtime.status.history.event_log import JobEvent
from runtime.status.history.explaining import explain_end
from runtime.status.history.history_files import choose_store_interval
from runtime.status.history.recalling import recall_worker_reports
from runtime.status.history.time_records import JobTimes
from runtime.status.history.time_shares import describe_times
from runtime.status.log_windows import Attempt
from runtime.status.records import EndedJob, JobRecord, JobStatus, MissingJob, WorkerStatus

_STATUS_PAUSE_S = 1.5
_QUEUE_PAUSE_S = 4.0
_HISTORY_PAUSE_S = 4.0
_TIMES_PAUSE_S = 10.0
_DETAILS_PAUSE_S = 2.0
_MAX_QUEUE_SEARCH_PAUSE_S = 60.0
_ENDED_JOB_PAUSE_S = 20.0
"""An ended job is still asked, because a host may be late with its last events or its answer."""

FetchFromAttempt = Callable[[JobRecord, Attempt, logs.Query], Awaitable[Any]]


class JobHistory(NamedTuple):
    """The events of a job, and its failures."""

    events: list[JobEvent]
    failures: list[FailureRow]


class JobReader:
    """The cached answers of one job. It must be used on one event loop."""

    def __init__(self, job: JobRecord) -> None:
        self._job = job
        self.snapshot = AnswerCache(self._fetch_snapshot, _STATUS_PAUSE_S)
        self.events = AnswerCache(self._fetch_history, _HISTORY_PAUSE_S)
        self.curves = AnswerCache(lambda: job_client.fetch_metrics(self._job), _HISTORY_PAUSE_S)
        self._verdict = AnswerCache(
            lambda: job_client.fetch_verdict(self._job, fresh=False), _STATUS_PAUSE_S
        )
        self._queue_owners = AnswerCache(self._find_queue_owners, _QUEUE_PAUSE_S)
        self._queues = AnswerCache(self._fetch_queues, _QUEUE_PAUSE_S)
        self._times = AnswerCache(lambda: job_client.fetch_times(self._job), _TIMES_PAUSE_S)
        self._last_times = JobTimes([], [])
        self._errors = ErrorReader()
        self._stacks: dict[str, tuple[object, AnswerCache[Any]]] = {}
        """By a worker's name, the state of its process, and the stacks in that state."""
        self._workers_by_name: dict[str, WorkerStatus] = {}
        self._final_verdict: Verdict | None = None
        """The verdict on the job, if the last snapshot was rebuilt from its files."""
        self._is_stage_known = False
        self._charted_curves: object = None
        self._charts_of_all: Any = None
        """The charts that were built from `_charted_curves`, for all open pages."""

    async def read_charts(self, worker: str | None) -> CachedAnswer[Any]:
        """Return the document with the charts of one worker, or with None those of all."""
        curves = await self.curves.read()
        if curves.value is None:
            return curves
        delay_s = 0.0
        if self._final_verdict is None:
            delay_s = choose_store_interval(read_wall_clock() - self._job.started)
        # Use a thread, since a million points take a second, and the overview must not wait.
        build = partial(charts.build_charts, curves.value, delay_s, worker)
        if worker is not None:
            return CachedAnswer(await asyncio.to_thread(build), curves.age_s, curves.problem)
        if curves.value is not self._charted_curves:
            self._charts_of_all = await asyncio.to_thread(build)
            self._charted_curves = curves.value
        return CachedAnswer(self._charts_of_all, curves.age_s, curves.problem)

    async def read_stack(self, name: str) -> CachedAnswer[Any]:
        """Return the document with one worker's stacks."""
        try:
            worker = await self._find_worker(name)
        except RuntimeFault as error:
            return CachedAnswer(None, problem=str(error))
        # Never answer with the stacks of a process that has ended since.
        state = (worker.pid, worker.state, self._final_verdict is None)
        if name not in self._stacks or self._stacks[name][0] != state:
            cache = AnswerCache(partial(self._fetch_stack, worker), _DETAILS_PAUSE_S)
            self._stacks[name] = (state, cache)
        return await self._stacks[name][1].read()

    async def read_attempt(self, fetch: FetchFromAttempt, query: logs.Query) -> CachedAnswer[Any]:
        """Return a document about the attempt of a worker that `query` names.

        It is not cached, since it comes from files, which costs the job nothing.
        """
        try:
            worker = await self._find_worker(query.get("worker", ""))
            return CachedAnswer(await fetch(self._job, logs.choose_attempt(worker, query), query))
        except RuntimeFault as error:
            return CachedAnswer(None, problem=str(error))

    async def read_error(self, query: logs.Query) -> CachedAnswer[Any]:
        """Return the document with the traceback of the failure that `query` names."""
        past = (await self.events.read()).value
        named = (query.get("worker"), query.get("attempt"))
        try:
            # Look among the failures and not the workers, since the role may have been removed.
            for failure in past.failures if past else ():
                if (failure.worker, str(failure.attempt)) == named:
                    error = await self._errors.fetch_error(
                        self._job, failure.worker, failure.attempt
                    )
                    return CachedAnswer(error)
        except RuntimeFault as problem:
            return CachedAnswer(None, problem=str(problem))
        return CachedAnswer(None, problem="the job has no such failure")

    async def _find_worker(self, name: str) -> WorkerStatus:
        if name not in self._workers_by_name:
            await self.snapshot.read()  # The worker may be new.
        if name not in self._workers_by_name:
            raise MisuseError(f"the job has no worker {name!r}")
        return self._workers_by_name[name]

    # The job as a whole

    async def _fetch_snapshot(self) -> JobSnapshot:
        state = await job_client.read_job(self._job)
        if isinstance(state, MissingJob) and state.stage == "unknown" and self._is_stage_known:
            raise RuntimeFault(state.reason)  # Its last answer stays, and says more than its files.
        # Reload the job's record. `read_job` has stored in it the hosts that have joined, and
        # the workers that have moved.
        self._job = await load_learned_hosts(self._job)

        if isinstance(state, JobStatus):
            self._final_verdict = None
            snapshot = await self._complete_running_job(state)
        else:
            snapshot = await self._rebuild_from_files(state)
        self._is_stage_known = state.stage != "unknown"
        self._workers_by_name = {worker.name: worker for worker in snapshot.workers}
        log_folder = self._job.log_dir if self._job.is_from_log_folder else ""
        time_notes = [f"{label}: {text}" for label, text in describe_times(self._last_times)]
        return replace(snapshot, time_notes=time_notes, log_folder=log_folder)

    async def _complete_running_job(self, status: JobStatus) -> JobSnapshot:
        """Add the verdict and the queues to the status of a job that runs."""
        if status.stage == "starting":
            return JobSnapshot(status, Verdict("none"))
        verdict, queues = await asyncio.gather(self._verdict.read(), self._queues.read())
        problems = []
        if verdict.problem:
            problems.append(f"The verdict is not up to date: {verdict.problem}")
        if queues.problem:
            problems.append(f"The queue levels are not up to date: {queues.problem}")
        standing_verdict = verdict.value or Verdict("none")
        # Include the verdict's queues too. A hang may involve a queue whose owner the dashboard's
        # own search has not found yet.
        levels = (*standing_verdict.queues, *(queues.value or ()))
        newest_levels = {(queue.owner, queue.name): queue for queue in levels}
        return JobSnapshot(status, standing_verdict, list(newest_levels.values()), problems)

    async def _rebuild_from_files(self, end: EndedJob | MissingJob) -> JobSnapshot:
        """Rebuild the last state of a job that has ended, or that cannot be asked."""
        had_ended = self._final_verdict is not None and self._is_stage_known
        if end.stage != "unknown" and not had_ended:
            self._errors.final = end.outcome.failures if isinstance(end, EndedJob) else ()
            for cache in (self.snapshot, self.events, self.curves, self._times):
                cache.expire()
                cache.pause_s = _ENDED_JOB_PAUSE_S
        past, job_curves = await asyncio.gather(self.events.read(), self.curves.read())
        events = past.value.events if past.value else []
        curves = job_curves.value.curves if job_curves.value else []
        reports = recall_worker_reports(events, curves, self._last_times)
        roles = history.rebuild_roles(self._job, end, events, reports)
        status = screens.build_ended_status(self._job, end)._replace(roles=roles)
        ending = screens.list_progress_rows(end) + screens.list_launch_rows(self._job)
        self._final_verdict = explain_end(end, events)
        return JobSnapshot(status, self._final_verdict, self._final_verdict.queues, ending=ending)

    # Its history

    async def _fetch_history(self) -> JobHistory:
        """Return the events, and renew the workers' times for the next snapshot.

        Both come from the files of all hosts. A snapshot must not wait for a host that is lost.
        """
        events, times = await asyncio.gather(job_client.fetch_events(self._job), self._times.read())
        self._last_times = times.value or self._last_times
        failures = list_failures(events, self._errors.final)
        return JobHistory(events, await self._errors.add_errors(self._job, failures))

    # Its queues

    async def _fetch_queues(self) -> list[QueueLevel]:
        """Ask only the workers that own queues for their levels."""
        owners = await self._queue_owners.read()
        if owners.value is None:
            raise RuntimeFault(owners.problem)
        if not owners.value:
            return []
        return await self._look_at_queues(owners.value)

    async def _find_queue_owners(self) -> list[str]:
        """Ask all workers, and less often each time, since most queues are made at the start."""
        queues = await self._look_at_queues(None)
        longer_pause_s = 1.5 * self._queue_owners.pause_s
        self._queue_owners.pause_s = min(longer_pause_s, _MAX_QUEUE_SEARCH_PAUSE_S)
        return sorted({queue.owner for queue in queues})

    async def _look_at_queues(self, workers: list[str] | None) -> list[QueueLevel]:
        look = await job_client.fetch_look(self._job, workers, children=False, watchers_only=True)
        return [queue for worker in look.workers for queue in worker.state.queues]

    # One worker

    async def _fetch_stack(self, worker: WorkerStatus) -> dict[str, Any]:
        if self._final_verdict is not None:
            return details.build_recorded_stacks(self._final_verdict, worker.name)
        look = await job_client.fetch_look(self._job, [worker.name])
        return details.build_stacks(look, self._job.job_id)
