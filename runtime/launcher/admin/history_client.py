"""Collect a job's events, curves and times from the files of its agents, also after its end.

Hosts may share their log folder or not. So each file is looked for on this machine, then on a host
that knows the job, and only then on its own host. `job_client.py` offers these functions.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

from runtime.base.messages import Request
from runtime.base.version import VERSION
from runtime.base.wall_clock import read_wall_clock
from runtime.errors import RuntimeFault
from runtime.launcher.admin.admin_client import (
    MAX_CONCURRENT_LOGINS,
    AdminConnection,
    connect_admin,
)
from runtime.launcher.admin.host_search import (
    fetch_record,
    find_admin_host,
    load_learned_hosts,
    store_learned_hosts,
)
from runtime.status import jobs
from runtime.status.history.curves import JobCurves, join_curves
from runtime.status.history.event_log import JobEvent, merge_events, parse_events
from runtime.status.history.history_files import name_agent
from runtime.status.history.recalling import add_recalled_progress, lacks_progress
from runtime.status.history.time_records import JobTimes
from runtime.status.messages import (
    CurvesAnswer,
    CurvesRequest,
    EventsAnswer,
    EventsRequest,
    TimesAnswer,
    TimesRequest,
)
from runtime.status.records import EndedJob, JobHost, JobRecord, MissingJob


async def fetch_events(job: JobRecord, *, only_here: bool = False) -> list[JobEvent]:
    """Return the job's events, with the oldest first.

    A host whose events cannot be read gives one event of the kind "gap", which says why.
    """
    collector = _FileCollector(job, EventsRequest)
    await collector.run(only_here=only_here)
    if not collector.answers and job.version != VERSION:
        text = f"no event log was found; the job's version, {job.version}, may keep none"
        return [JobEvent("gap", text, at=job.started)]

    logs = [parse_events(answer.content) for answer in collector.answers.values()]
    for host, problem in collector.list_problems():
        text = f"the events of {host.name} cannot be read: {problem}"
        logs.append([JobEvent(kind="gap", text=text, host=host.name)])
    if len(job.embedded_hosts) > 1:
        logs.append([JobEvent(kind="gap", text=_describe_only_host(job, "events and times"))])

    events = merge_events(logs)
    for event in events:
        # Most "gap" events have no time of their own, so give them the time of the job's start.
        event.at = event.at or job.started
    return events


async def fetch_metrics(job: JobRecord, *, only_here: bool = False) -> JobCurves:
    """Return the curves of what the job's workers have reported."""
    collector = _FileCollector(job, CurvesRequest)
    await collector.run(only_here=only_here)
    answers = collector.answers.values()
    curves = join_curves(curve for answer in answers for curve in answer.curves)
    problems = [
        f"the curves of {host.name} cannot be read: {problem}"
        for host, problem in collector.list_problems()
    ]
    if len(job.embedded_hosts) > 1:
        problems.append(_describe_only_host(job, "curves"))
    return JobCurves(curves, problems)


async def fetch_times(
    job: JobRecord, *, with_runs: bool = False, only_here: bool = False
) -> JobTimes:
    """Return the accounts of the workers' time. Only a timeline needs their runs."""
    collector = _FileCollector(job, lambda agent: TimesRequest(agent, with_runs))
    await collector.run(only_here=only_here)
    files = [answer.times for answer in collector.answers.values() if answer.times is not None]
    problems = [
        f"the times of {host.name} cannot be read: {problem}"
        for host, problem in collector.list_problems()
    ]
    for host in collector.list_hosts():
        answer = collector.answers.get(_name_agent_of(host))
        if host.ranks and answer is not None and answer.times is None:
            problems.append(f"{host.name} has stored no times")
    return JobTimes(files, problems)


async def recall_progress[EndT: EndedJob | MissingJob](
    job: JobRecord, end: EndT, *, only_here: bool = True
) -> EndT:
    """Return a job's end with the last reports and checkpoints that a lost host has left out.

    They come from the job's history. By default no other host is asked, since a lost one would
    keep the caller waiting.
    """
    if not lacks_progress(end):
        return end
    events, curves, times = await asyncio.gather(
        fetch_events(job, only_here=only_here),
        fetch_metrics(job, only_here=only_here),
        fetch_times(job, only_here=only_here),
    )
    return add_recalled_progress(end, events, curves.curves, times, read_wall_clock())


def _describe_only_host(job: JobRecord, subject: str) -> str:
    """Say that the history of an embedded job comes from the one host that its record leads to."""
    return f"the {subject} are only those of {job.hosts[0].name}; --host shows another host's"


class _FileCollector[T: (EventsAnswer, CurvesAnswer, TimesAnswer)]:
    """Asks for one file of each agent of a job. `make_request` gets the agent's name."""

    def __init__(self, job: JobRecord, make_request: Callable[[str], Request[T]]) -> None:
        self._job = job
        self._make_request: Callable[[str], Request[T]] = make_request
        self._login_limit = asyncio.Semaphore(MAX_CONCURRENT_LOGINS)
        self._problems: dict[str, str] = {}
        self.answers: dict[str, T] = {}
        """By the agent's name, the answer for each file that was found."""

    async def run(self, *, only_here: bool = False) -> None:
        """Find as many of the files as possible or, with `only_here`, those on this machine."""
        self._job = await load_learned_hosts(self._job)
        here = self._job.hosts[0]._replace(machine=socket.gethostname())
        with suppress(RuntimeFault):
            await self._ask_host(here, self._list_missing_hosts())
        if only_here:
            return
        if self._list_missing_hosts() or self._job.is_open:
            with suppress(RuntimeFault):
                await self._ask_host_that_knows_job()
        missing = self._list_missing_hosts()
        await asyncio.gather(*map(self._ask_for_own_file, missing))

    def list_hosts(self) -> Sequence[JobHost]:
        """Return the job's hosts, with those that were learned of on the way."""
        return self._job.hosts

    def list_problems(self) -> list[tuple[JobHost, str]]:
        """Return each host whose file was not found, with the reason."""
        missing = self._list_missing_hosts()
        return [(host, self._problems.get(_name_agent_of(host), "not asked")) for host in missing]

    def _list_missing_hosts(self) -> list[JobHost]:
        return [host for host in self._job.hosts if _name_agent_of(host) not in self.answers]

    async def _ask_host_that_knows_job(self) -> None:
        """Learn of the hosts that have joined, and fetch the files that this host can see."""
        async with connect_admin(await find_admin_host(self._job)) as admin:
            record = await fetch_record(self._job, admin)
            if record is not None:
                self._job = await store_learned_hosts(self._job, jobs.merge(record, self._job))
            await self._ask_for_files(admin, self._list_missing_hosts())

    async def _ask_for_own_file(self, host: JobHost) -> None:
        problem = f"they are not in {host.log_dir}"
        if self._job.is_embedded:
            problem = "a job of another launcher keeps them only while it runs"
        try:
            await self._ask_host(host, [host])
        except RuntimeFault as error:
            problem = str(error)
        self._problems[_name_agent_of(host)] = problem

    async def _ask_host(self, host: JobHost, owners: Sequence[JobHost]) -> None:
        async with connect_admin(host, self._login_limit) as admin:
            await self._ask_for_files(admin, owners)

    async def _ask_for_files(self, admin: AdminConnection, owners: Sequence[JobHost]) -> None:
        for agent in map(_name_agent_of, owners):
            answer = await admin.ask(self._make_request(agent))
            if answer.is_found:
                self.answers[agent] = answer


def _name_agent_of(host: JobHost) -> str:
    return name_agent(host.machine, host.process)
