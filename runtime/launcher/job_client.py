"""What commands and programs ask a job that runs or has ended: find it, its status, its logs, its end.

All of it goes through `connect_admin`. No host waits for another, and one that cannot be asked is named with the reason.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, TypeVar

from runtime.base import aio
from runtime.base.version import VERSION
from runtime.control.failures import STOPPED
from runtime.errors import Closed, ConfigError, MisuseError, RuntimeFault
from runtime.launcher.admin_client import AdminConnection, connect_admin
from runtime.launcher.dial import build_remote_shell, derive_remote_shell, raise_fd_limit
from runtime.launcher.host_search import (
    fetch_record,
    find_admin_host,
    load_learned_hosts,
    run_on_admin_host,
    store_learned_hosts,
)
from runtime.launcher.ssh import DialSettings
from runtime.plan.plan import Host
from runtime.processes.disks import run_in_home, run_on_disk
from runtime.status import jobs, logfiles
from runtime.status.logfiles import LogPiece, LogQuery
from runtime.status.outcome import decode_outcome
from runtime.status.overview import build_job_status
from runtime.status.records import EndedJob, JobHost, JobRecord, JobStatus, MissingJob, RemoteShell
from runtime.status.report import Outcome, get_own_command

_LOGINS = 8
_RECORDS_S = 15.0
_WAIT_S, _FOLLOW_S = 2.0, 0.2
_STOP_MARGIN_S = 8.0
"""What a job may take to end beyond the time that its workers were given."""

T = TypeVar("T")
JobState = JobStatus | EndedJob | MissingJob


async def read_records(read: Callable[..., T], *args: Any) -> T:
    """Read files about jobs. Raises `RuntimeFault` when their disk hangs."""
    try:
        return await run_on_disk(read, *args, timeout_s=_RECORDS_S)
    except OSError as error:
        raise RuntimeFault(
            f"cannot read the home directory or the log folder: {error.strerror}; a job can still be ended by signalling its launcher"
        ) from None


async def _if_in_time(work: Callable[..., T], *args: Any) -> T | None:
    with suppress(OSError):
        return await run_on_disk(work, *args, timeout_s=_WAIT_S)
    return None


async def find_job(which: str | None, *, only: bool = False) -> JobRecord:
    """Of the `jobs.find_matching`, the newest that runs, or else the newest. Raises as that does, and `MisuseError` for a
    name that several running jobs have; with `only` also for no name."""
    meant = await read_records(jobs.find_matching, which)
    if len(meant) == 1 or (
        which is None and not only and isinstance(await query_state(meant[0]), JobStatus)
    ):
        return meant[0]
    seen = zip(meant, await query_states(meant), strict=True)
    runs = [job for job, status in seen if isinstance(status, JobStatus)]
    if (which is not None or only) and len(runs) > 1:
        raise MisuseError(jobs.describe_ambiguity(which, runs))
    return (runs or meant)[0]


async def fetch_job_from(
    which: str | None, name: str, way: RemoteShell
) -> tuple[JobRecord, JobHost | None]:
    """Fetch a job's record from the machine `name`. Raises `RuntimeFault`.

    Return it with the newest of its hosts that is that machine, if any is.
    """
    asked = JobHost(name, "", way=way, machine=name)
    try:
        async with connect_admin(asked) as ask:
            answer = await ask("record", job=which)
    except RuntimeFault as error:
        raise RuntimeFault(f"host {name}: {error}") from None
    job = jobs.decode_record(answer["record"])
    machine = answer.get("machine", name)  # the door of 0.1.0 does not say it

    # We run the commands that lead to a host, so we take none from another machine.
    hosts = []
    own_host = None
    for host in job.hosts:
        if machine in (host.machine, host.name):
            own_host = host._replace(way=way)
            hosts.append(own_host)
        else:
            hosts.append(host._replace(way=derive_remote_shell(asked, host.machine)))
    return job._replace(hosts=tuple(hosts)), own_host


async def find_job_via(which: str | None, name: str) -> JobRecord:
    """Find a job at one of its hosts, and store its record here. Raises `RuntimeFault`."""
    way = None
    with suppress(RuntimeFault):
        known = (await read_records(jobs.find_matching, which))[0]
        way = derive_remote_shell(known.hosts[0], name)  # with the ssh options of its launch
    way = way or build_remote_shell(Host(name), DialSettings(sys.executable, os.getcwd()))
    job, _ = await fetch_job_from(which, name, way)
    with suppress(OSError, ConfigError):
        await run_in_home(partial(jobs.register_or_extend, job), _WAIT_S)
    return await load_learned_hosts(job)


async def query_states(some: Sequence[JobRecord]) -> list[JobState]:
    """`query_state` at each."""
    gate = asyncio.Semaphore(_LOGINS)
    return await asyncio.gather(*(query_state(job, gate=gate) for job in some))


async def query_state(
    job: JobRecord,
    again: Callable[[JobStatus], bool] | None = None,
    every_s: float = 1.0,
    gate: asyncio.Semaphore | None = None,
) -> JobState:
    """How the job stands. While it runs and `again` says so of its status, it is asked again."""
    if known := await _if_in_time(jobs.read_outcome, job):
        return known

    async def watch(host: JobHost, ask: AdminConnection) -> JobState:
        nonlocal job
        if mismatch := job.describe_mismatch(host.name):
            if (await ask("left", within=0))["left"]:
                return MissingJob("unknown", mismatch)
            return await _how_it_ended(job, host, ask)
        while "gone" not in (found := await ask("status")):
            job = await store_learned_hosts(job, jobs.apply_nodes(job, found["nodes"]))
            status = build_job_status(job, found, datetime.now(UTC).timestamp())
            if again is None or not again(status):
                return status
            await ask("left", within=every_s)
        return await _how_it_ended(job, host, ask)

    seen: JobState
    try:
        seen = await run_on_admin_host(job, watch, gate)
    except RuntimeFault as error:
        who = "its hosts" if job.can_move else job.host_names[0]
        reason = f"{who} cannot be asked ({error}); whether the job runs is not known"
        if mismatch := job.describe_mismatch(job.host_names[0]):
            reason += f"; {mismatch}"
        seen = MissingJob("unknown", reason)
    if seen.stage == "unknown" and job.is_open and job.version == VERSION:
        assert isinstance(seen, MissingJob)
        command = f"{get_own_command()} status {job.job_id} --host HOST"
        return seen._replace(reason=f"{seen.reason}. If a host has joined it, ask there: {command}")
    return seen


async def _how_it_ended(
    job: JobRecord, first: JobHost, ask: AdminConnection
) -> EndedJob | MissingJob:
    lives = (await ask("left", within=2 * _WAIT_S))["left"]  # it may be ending just now
    if found := await ask("outcome", peer=job.peer):
        end = EndedJob(decode_outcome(found["outcome"]), found["at"])
        await _if_in_time(jobs.remember_outcome, job, *end)
        return end
    if lives:
        agent = f"process {first.process[0]} on {first.name}"
        return MissingJob("unknown", f"its agent ({agent}) lives, but does not answer")
    where = f"{first.log_dir} on {first.name}"
    return MissingJob("lost", f"its control plane is gone; how it ended is not in {where}")


async def wait_until_gone(ask: AdminConnection) -> None:
    """Wait until no process of the job is left on the host."""
    while (await ask("left", within=_WAIT_S))["left"]:
        pass


async def refresh_record(job: JobRecord) -> JobRecord:
    """The job's newest record. Raises `RuntimeFault` when it cannot be asked."""
    async with connect_admin(await find_admin_host(job)) as ask:
        return await _newest(job, ask)


async def _newest(job: JobRecord, ask: AdminConnection) -> JobRecord:
    """Fetch the newest record from the visited host: hosts may have joined, and workers moved."""
    newest = jobs.merge(await fetch_record(job, ask) or job, job)
    if newest.can_move and job.version == VERSION:  # only the master keeps its record up to date
        with suppress(RuntimeFault):
            newest = jobs.apply_nodes(newest, (await ask("nodes")).get("nodes", ()))
    return await store_learned_hosts(job, newest)


async def wait_for_end(job: JobRecord) -> EndedJob | MissingJob:
    """Wait for the job's end. Raises `RuntimeFault` when it cannot be asked."""
    if known := await _if_in_time(jobs.read_outcome, job):
        return known

    async def outlast(host: JobHost, ask: AdminConnection) -> EndedJob | MissingJob:
        await wait_until_gone(ask)
        return await _how_it_ended(job, host, ask)

    return await run_on_admin_host(job, outlast)


async def restart(job: JobRecord, role: str | None) -> None:
    """Start the workers of a role (None: of all) anew; returns when the old ones are gone. Raises `Closed` when the job ends."""
    host = await find_admin_host(job)
    if mismatch := job.describe_mismatch(host.name):
        raise MisuseError(mismatch)
    async with connect_admin(host) as ask:
        await ask("restart", role=role)
        while "gone" not in (found := await ask("status")):
            if not any(m["due"] and role in (None, m["role"]) for m in found["members"]):
                return
            await asyncio.sleep(_FOLLOW_S)
    raise Closed(f"job {job.job_id} has ended")


def compute_stop_timeout(job: JobRecord, force: bool) -> float:
    """Seconds that the job has to end by itself: first its workers, then the writers of their checkpoints."""
    return _WAIT_S if force else job.shutdown_timeout_s + job.drain_timeout_s + _STOP_MARGIN_S


async def stop(
    job: JobRecord, reason: str, *, force: bool, silent: bool = False
) -> dict[str, list[str]]:
    """End the job. Gives by host, in words, what is left of it there or why that is not known.

    `force` kills the workers, and agents that do not end then. Without it, an agent that does not answer is a
    `RuntimeFault`. `silent`: the job has just failed to answer, so it is not asked again."""
    told: dict[str, Any] = {}
    if not silent:
        with suppress(RuntimeFault) if force else nullcontext():
            async with connect_admin(await find_admin_host(job)) as ask:
                told = await ask("stop", reason=reason, force=force)
                job = await _newest(job, ask)
    job = await load_learned_hosts(job)
    lost = told.get("lost", ())
    hosts = [host for number, host in enumerate(job.hosts) if not (host.lost or number in lost)]
    clock, gate = asyncio.get_running_loop().time, asyncio.Semaphore(_LOGINS)
    until = clock() + compute_stop_timeout(job, force)

    async def left_on(host: JobHost) -> list[str]:
        try:
            async with connect_admin(host, gate) as ask:
                while (left := (await ask("left", within=_WAIT_S))["left"]) and clock() < until:
                    pass
                if left and force:
                    left = (await ask("left", within=_WAIT_S, kill=True))["left"]
        except RuntimeFault as error:
            if host.joined and told:  # it may have no sshd, and has its order from the master
                return []
            return [f"{error}; what is left there is not known"]
        return [f"process {pid} ({name}) is still there" for pid, name in left]

    raise_fd_limit(len(hosts))
    left = await asyncio.gather(*map(left_on, hosts))
    if "gone" not in told and not any(left[:1]) and (await query_state(job)).stage == "lost":
        # We have killed its agent, which therefore could not write down how the job ended.
        await _if_in_time(
            jobs.remember_outcome, job, Outcome(STOPPED, reason, job.job_id, job.name)
        )
    return {host.name: words for host, words in zip(hosts, left, strict=True)}


async def read_logs(
    job: JobRecord,
    query: LogQuery,
    show: Callable[[str, LogPiece | RuntimeFault], Awaitable[None]],
    *,
    follow: bool = False,
) -> None:
    """`show` what the workers printed, with their host; until the job ends if it is to `follow`. Of a host that cannot
    be asked its error is shown."""
    reading: set[tuple[str, str, int]] = set()
    readers: dict[tuple[object, ...], JobHost] = {}  # by file: several hosts may see it
    gate = asyncio.Semaphore(_LOGINS)

    async def show_once(host: JobHost, piece: LogPiece) -> None:
        if readers.setdefault(piece[:4], host) is host:
            await show(job.find_host_of(piece.role, piece.rank, piece.attempt) or host.name, piece)

    async def read(host: JobHost) -> None:
        try:
            async with connect_admin(host, gate) as ask:
                positions, more = None, True
                while more:
                    more = follow  # before the read: after the job's end there is one more
                    found = await ask("logs", query=query, positions=positions)
                    positions, more = found["positions"], more or found["more"]
                    for piece in map(LogPiece._make, found["pieces"]):
                        await show_once(host, piece)
                    await asyncio.sleep(_FOLLOW_S if more and not found["more"] else 0)
        except RuntimeFault as error:
            await show(host.name, error)

    async def read_new_sources() -> None:
        raise_fd_limit(len(job.hosts))
        for source in await read_records(_log_sources, job, query, reading):
            tasks.append(await stack.enter_async_context(aio.background(read(source), source.name)))

    async def keep_up(host: JobHost, ask: AdminConnection) -> EndedJob | MissingJob | None:
        nonlocal job
        while True:
            runs = follow and (await ask("left", within=_WAIT_S / 2))["left"]
            if (newest := await _newest(job, ask)) != job:
                job = newest
                await read_new_sources()
            if not runs:
                return await _how_it_ended(job, host, ask) if follow else None

    tasks: list[asyncio.Task[None]] = []
    async with AsyncExitStack() as stack:
        await read_new_sources()
        try:
            if isinstance(end := await run_on_admin_host(job, keep_up), MissingJob):
                await show("the job", RuntimeFault(end.reason))
        except RuntimeFault as error:
            if follow:
                await show("the job", error)
        follow = False
        await asyncio.gather(*tasks)


def _log_sources(
    job: JobRecord, query: LogQuery, reading: set[tuple[str, str, int]]
) -> list[JobHost]:
    """The hosts to read from, with those ranks that are not in `reading` yet, to which they are added. This machine
    stands in for all hosts whose files it sees."""
    seen, shared, sources = logfiles.list_attempts(job.log_dir), list[tuple[str, int]](), []
    for host in job.hosts:
        ranks = tuple(
            (role, n)
            for role, n in host.ranks
            if query.role in (None, role)
            and query.rank in (None, n)
            and (host.name, role, n) not in reading
        )
        reading.update((host.name, *rank) for rank in ranks)
        if all((role, n, host.since.get(f"{role}-{n}", 0)) in seen for role, n in ranks):
            shared += ranks
        else:
            sources.append(host._replace(ranks=ranks))
    here = job.hosts[0]._replace(ranks=tuple(shared), machine=socket.gethostname())
    return [here] * bool(shared) + sources
