"""Chooses the host at which a job is asked: any agent can answer, and the first hosts may be gone.

This machine's record of a job does not hear of hosts that join. Each master keeps a record on its
own host, though, and that names the hosts which can succeed it. So the search follows these
records from host to host, and stores what it learns for the next command.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple, TypeVar

from runtime.control.failures import HOST_LOST
from runtime.control.leader import VOTER_COUNT
from runtime.errors import ConfigError, RuntimeFault, join_names
from runtime.launcher.admin_client import AdminConnection, connect_admin
from runtime.launcher.dial import derive_remote_shell
from runtime.processes.disks import run_on_disk
from runtime.status import jobs
from runtime.status.logfiles import LogQuery
from runtime.status.records import JobHost, JobRecord, MissingJob

_ENOUGH_ANSWERS = 8
"""Voters are the first hosts that are up. If so many of those have no agent, the job has ended."""
_MOST_SILENT = 32
_APART_S = 1.0
_FILES_S = 2.0

T = TypeVar("T")


class _Found(NamedTuple):
    """Where a search has ended."""

    host: JobHost
    is_exhausted: bool = False
    """All hosts that could know of the job were tried, and none does."""
    doubt: str = ""
    """Why the job may run all the same."""


async def find_admin_host(job: JobRecord, gate: asyncio.Semaphore | None = None) -> JobHost:
    """Return a host whose agent runs or that knows the job's end, or else one that answers.

    Raises `RuntimeFault` if none does.
    """
    return (await _search(job, gate)).host


async def run_on_admin_host(
    job: JobRecord,
    work: Callable[[JobHost, AdminConnection], Awaitable[T]],
    gate: asyncio.Semaphore | None = None,
) -> T | MissingJob:
    """Return what `work` gives at the entrance.

    If it fails or finds the job `MissingJob`, only that host may be lost, so the next one is tried.
    """
    found = await _search(job, gate)
    tried: list[tuple[str, tuple[int, int]]] = []
    while True:
        tried.append((found.host.name, found.host.process))
        result: T | RuntimeFault
        try:
            async with connect_admin(found.host, gate) as ask:
                result = await work(found.host, ask)
        except RuntimeFault as error:
            result = error
        if not isinstance(result, MissingJob | RuntimeFault):
            return result

        if not found.is_exhausted:
            found = await _search(job, gate)
            is_new = (found.host.name, found.host.process) not in tried
            if is_new and (not found.is_exhausted or isinstance(result, RuntimeFault)):
                continue
        if isinstance(result, RuntimeFault):
            raise result
        return _judge(result, found)


async def load_learned_hosts(job: JobRecord) -> JobRecord:
    """Return the record with the hosts that commands on this machine have learned of since."""
    with suppress(OSError, ConfigError):
        return jobs.merge(job, await run_on_disk(jobs.read, job.job_id, timeout_s=_FILES_S))
    return job


async def store_learned_hosts(job: JobRecord, told: JobRecord) -> JobRecord:
    """Store the hosts of a record that another machine has `told`, and return that record."""
    # We run the commands that lead to a host, so we take none from another machine.
    ways = [host.way for host in job.hosts]
    ways += [derive_remote_shell(job.hosts[0], host.machine) for host in told.hosts[len(ways) :]]
    hosts = [host._replace(way=way) for host, way in zip(told.hosts, ways, strict=False)]
    newer = jobs.merge(job._replace(hosts=tuple(hosts)), job)
    if jobs.adds_to(job, newer):
        with suppress(OSError, ConfigError):
            await run_on_disk(jobs.extend, newer, timeout_s=_FILES_S)
    return newer


async def fetch_record(job: JobRecord, ask: AdminConnection) -> JobRecord | None:
    """Return the visited host's record of the job, if it has one."""
    with suppress(RuntimeFault):
        record = jobs.decode_record((await ask("record", job=job.job_id))["record"])
        if record.peer == job.peer:  # else it is of another job that had this id
            return record
    return None


def _judge(missing: MissingJob, found: _Found) -> MissingJob:
    """Say what it means for the job that one host knows nothing of it."""
    if not found.is_exhausted:
        return missing
    if found.doubt:
        return MissingJob(
            "unknown", f"QuorumLost, or else it still runs on other hosts: {found.doubt}"
        )
    return missing._replace(reason=f"QuorumLost (exit code {HOST_LOST}): {missing.reason}")


async def _search(job: JobRecord, gate: asyncio.Semaphore | None) -> _Found:
    job = await load_learned_hosts(job)
    if not job.can_move:
        return _Found(job.hosts[0])
    return await _Search(job, gate).run()


class _Search:
    """One search for a host that knows of the job. Hosts go by their place in the record."""

    def __init__(self, job: JobRecord, gate: asyncio.Semaphore | None) -> None:
        self._job = job
        self._gate = gate
        self._tried: set[int] = set()
        self._knowing: list[int] = []
        self._answering: list[int] = []
        self._errors: dict[int, RuntimeFault] = {}
        self._wiped: list[int] = []
        """These have lost the job's files, which may have named further hosts."""

    async def run(self) -> _Found:
        """Try the hosts one after the other, without waiting long for any."""
        async with asyncio.TaskGroup() as group:
            trying: set[asyncio.Task[None]] = set()
            while not self._knowing:
                number = self._choose_next()
                if number is not None:
                    self._tried.add(number)
                    trying.add(group.create_task(self._try(number), name="entrance"))
                if not trying:
                    break
                _, trying = await asyncio.wait(
                    trying, timeout=_APART_S, return_when=asyncio.FIRST_COMPLETED
                )
            for task in trying:
                task.cancel()
        if self._knowing:
            return _Found(self._job.hosts[self._knowing[0]])
        return self._give_up()

    def _choose_next(self) -> int | None:
        hosts = self._job.hosts
        answering = self._without_lost(self._answering)
        silent_count = len(self._tried) - len(self._answering)
        if len(answering) >= _ENOUGH_ANSWERS or silent_count >= _MOST_SILENT:
            return None
        untried = [number for number in range(len(hosts)) if number not in self._tried]
        if len(self._tried) >= _ENOUGH_ANSWERS:
            # A lost host is worth a login only because it may have joined again.
            untried = self._without_lost(untried)
        return min(
            untried,
            key=lambda number: (hosts[number].lost, not jobs.is_here(hosts[number])),
            default=None,
        )

    async def _try(self, number: int) -> None:
        host = self._job.hosts[number]
        try:
            async with connect_admin(host, self._gate) as ask:
                has_agent = (await ask("left", within=0))["left"]
                if has_agent or await ask("outcome", peer=self._job.peer):
                    self._knowing.append(number)
                    return
                record = await fetch_record(self._job, ask)
                if record is not None:
                    newer = await store_learned_hosts(self._job, record)
                    self._job = jobs.merge(newer, self._job)  # another try may have ended meanwhile
                elif number == 0 or host.joined or not await _has_logs(ask):
                    # The other hosts write a record only when they become master.
                    self._wiped.append(number)
            self._answering.append(number)
        except RuntimeFault as error:
            self._errors[number] = error

    def _give_up(self) -> _Found:
        """Sum up a search that has found nothing. Raises `RuntimeFault` if it could hardly look."""
        hosts = self._job.hosts
        if len(hosts) < VOTER_COUNT and 0 in self._answering and 0 not in self._wiped:
            return _Found(hosts[0])  # its own record says that it has been the only master

        silent = self._without_lost(sorted(self._errors))
        may_be_cut_off = silent and all(jobs.is_here(hosts[number]) for number in self._answering)
        if not self._answering or may_be_cut_off:
            reasons = [f"{hosts[number].name}: {error}" for number, error in self._errors.items()]
            raise RuntimeFault("; ".join(sorted(reasons)[:3]))

        doubts = []
        if silent:
            doubts.append(f"{self._name(silent)} cannot be asked")
        wiped = self._without_lost(self._wiped)
        if wiped and self._job.is_open:
            doubts.append(f"the job's files are gone on {self._name(wiped)}")
        return _Found(hosts[self._answering[0]], is_exhausted=True, doubt="; ".join(doubts))

    def _without_lost(self, numbers: list[int]) -> list[int]:
        return [number for number in numbers if not self._job.hosts[number].lost]

    def _name(self, numbers: list[int]) -> str:
        return join_names([self._job.hosts[number].name for number in numbers], 8)


async def _has_logs(ask: AdminConnection) -> bool:
    """Return whether the visited host still has the job's log folder."""
    try:
        await ask("logs", query=LogQuery(), positions=None, ranks=())
    except RuntimeFault:
        return False
    return True
