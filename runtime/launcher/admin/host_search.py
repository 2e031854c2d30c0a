"""Finds a host at which a job can be asked. Any agent can answer, but the first hosts may be gone.

This machine's record of a job is not updated when hosts join. However, each master keeps a record
on its own host, and that names the hosts which can succeed it. So the search follows these records
from host to host, and stores what it learns for the next command. It calls a job lost only if every
host that could have it has answered. A host that joins writes one record, which leads to its own
agent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from runtime.control.failures import HOST_LOST
from runtime.control.quorum import QUORUM_LOSS_ADVICE, VOTER_COUNT
from runtime.errors import ConfigError, RuntimeFault, join_names
from runtime.launcher.admin.admin_client import AdminConnection, connect_admin
from runtime.launcher.connections.remote_shell import derive_remote_shell
from runtime.processes.disks import run_on_disk
from runtime.status import jobs
from runtime.status.logfiles import LogQuery
from runtime.status.messages import LogsRequest, OutcomeRequest, RecordRequest
from runtime.status.records import JobHost, JobRecord, MissingJob

_ANSWERS_TO_END_SEARCH = 8
"""The search ends when this many hosts have answered that they have no agent of the job.

The control plane's voters are the first hosts that are up, so the job is then over.
"""
_MAX_SILENT_HOSTS = 32
_NEXT_HOST_DELAY_S = 1.0
"""If a host has not answered after this time, the search also tries the next one."""
_DISK_TIMEOUT_S = 2.0


class _SearchResult(NamedTuple):
    """The host at which a search has ended."""

    host: JobHost
    is_exhausted: bool = False
    """All hosts that could know of the job were tried, and none does."""
    doubt: str = ""
    """Why the job may still run, although the search is exhausted."""


async def find_admin_host(job: JobRecord) -> JobHost:
    """Return a host whose agent runs or that knows the job's outcome, or else any that answers.

    Raise `RuntimeFault` if none answers.
    """
    search = await _search_for_admin_host(job, login_limit=None)
    return search.host


async def run_on_admin_host[T](
    job: JobRecord,
    work: Callable[[AdminConnection], Awaitable[T]],
    login_limit: asyncio.Semaphore | None = None,
) -> T | MissingJob:
    """Call `work` with a connection to a host that knows the job, and return its result.

    If it raises `RuntimeFault` or returns `MissingJob`, only that host may be lost. So the search
    is repeated for as long as it finds another host.
    """
    search = await _search_for_admin_host(job, login_limit)
    tried_agents: list[tuple[str, tuple[int, int]]] = []
    while True:
        tried_agents.append((search.host.name, search.host.process))
        result: T | RuntimeFault
        try:
            async with connect_admin(search.host, login_limit) as admin:
                result = await work(admin)
        except RuntimeFault as error:
            result = error
        if not isinstance(result, MissingJob | RuntimeFault):
            return result

        if not search.is_exhausted:
            search = await _search_for_admin_host(job, login_limit)
            is_new_host = (search.host.name, search.host.process) not in tried_agents
            # A search that found no host which knows the job (`is_exhausted`) still returns a
            # reachable host. Try that host only if the previous one could not be reached at all.
            is_promising = not search.is_exhausted or isinstance(result, RuntimeFault)
            if is_new_host and is_promising:
                continue
        if isinstance(result, RuntimeFault):
            raise result
        return _explain_missing_job(result, search)


async def load_learned_hosts(job: JobRecord) -> JobRecord:
    """Return the job's record, extended by the hosts that earlier commands on this machine have
    discovered and stored.
    """
    if job.is_from_log_folder:
        # Do not merge in the record from the home folder, which has the commands for logging in to
        # the hosts. A log folder is only data, and reading it must cause no login.
        return job
    with suppress(OSError, ConfigError):
        stored = await run_on_disk(jobs.read, job.job_id, timeout_s=_DISK_TIMEOUT_S)
        return jobs.merge(job, stored)
    return job


async def store_learned_hosts(job: JobRecord, remote_record: JobRecord) -> JobRecord:
    """Add the hosts in another machine's record of the job to this machine's record.

    Store and return the result.
    """
    # Never take the login commands (`way`) from another machine's record, since this machine would
    # execute them. Keep our own, and derive those of new hosts from the first host's.
    shells = [host.way for host in job.hosts]
    for new_host in remote_record.hosts[len(job.hosts) :]:
        shells.append(derive_remote_shell(job.hosts[0], new_host.machine))
    hosts = tuple(
        host._replace(way=shell) for host, shell in zip(remote_record.hosts, shells, strict=False)
    )

    updated = jobs.merge(
        job._replace(hosts=hosts, has_forgotten_workers=remote_record.has_forgotten_workers), job
    )
    if jobs.has_new_host_information(job, updated):
        with suppress(OSError, ConfigError):
            await run_on_disk(jobs.extend, updated, timeout_s=_DISK_TIMEOUT_S)
    return updated


async def fetch_record(job: JobRecord, admin: AdminConnection) -> JobRecord | None:
    """Return the connected host's record of the job, if it has one."""
    with suppress(RuntimeFault):
        answer = await admin.ask(RecordRequest(job.job_id))
        record = jobs.decode_record(answer.record)
        # A record with a different `peer` belongs to another job that had the same id.
        if record.peer == job.peer:
            return record
    return None


def _explain_missing_job(missing: MissingJob, search: _SearchResult) -> MissingJob:
    """Explain why a job cannot be found, given that one host knows nothing of it.

    If the search has tried all hosts that could know the job, the explanation is a lost quorum.
    """
    if not search.is_exhausted:
        return missing
    if search.doubt:
        reason = f"QuorumLost, or else it still runs on other hosts: {search.doubt}"
        return MissingJob("unknown", reason, quorum_lost=True)
    reason = f"QuorumLost (exit code {HOST_LOST}): {missing.reason}. {QUORUM_LOSS_ADVICE}"
    return MissingJob(missing.stage, reason, quorum_lost=True)


async def _search_for_admin_host(
    job: JobRecord, login_limit: asyncio.Semaphore | None
) -> _SearchResult:
    job = await load_learned_hosts(job)
    if not job.can_move:
        return _SearchResult(job.hosts[0])
    return await _HostSearch(job, login_limit).run()


class _HostSearch:
    """One search for a host that knows of the job. It refers to hosts by index in the record."""

    def __init__(self, job: JobRecord, login_limit: asyncio.Semaphore | None) -> None:
        self._job = job
        self._login_semaphore = login_limit
        self._tried_hosts: set[int] = set()
        self._hosts_knowing_job: list[int] = []
        """These hosts have an agent of the job, or its outcome."""
        self._hosts_not_knowing_job: list[int] = []
        """These hosts have answered, but have neither."""
        self._hosts_without_job_files: list[int] = []
        """These hosts have lost the job's files, which may have named further hosts."""
        self._errors_by_host: dict[int, RuntimeFault] = {}

    async def run(self) -> _SearchResult:
        """Try the hosts one after the other, without waiting long for any of them."""
        async with asyncio.TaskGroup() as group:
            pending: set[asyncio.Task[None]] = set()
            while not self._hosts_knowing_job:
                index = self._choose_next_host()
                if index is not None:
                    self._tried_hosts.add(index)
                    pending.add(
                        group.create_task(self._ask_host_about_job(index), name="host search")
                    )
                if not pending:
                    break
                _, pending = await asyncio.wait(
                    pending, timeout=_NEXT_HOST_DELAY_S, return_when=asyncio.FIRST_COMPLETED
                )
            for task in pending:
                task.cancel()
        if self._hosts_knowing_job:
            return _SearchResult(self._job.hosts[self._hosts_knowing_job[0]])
        return self._conclude_failed_search()

    def _choose_next_host(self) -> int | None:
        """Return the next host to try, or None if the search has tried enough."""
        hosts = self._job.hosts
        answer_count = len(self._exclude_lost_hosts(self._hosts_not_knowing_job))
        silent_count = len(self._tried_hosts) - len(self._hosts_not_knowing_job)
        if answer_count >= _ANSWERS_TO_END_SEARCH or silent_count >= _MAX_SILENT_HOSTS:
            return None
        untried = [index for index in range(len(hosts)) if index not in self._tried_hosts]
        if len(self._tried_hosts) >= _ANSWERS_TO_END_SEARCH:
            # Skip the lost hosts once several hosts have been tried. A lost host rarely knows the
            # job, unless it has joined again.
            untried = self._exclude_lost_hosts(untried)
        # Lost hosts come last. Among the others, this machine comes first.
        return min(
            untried,
            key=lambda index: (hosts[index].lost, not jobs.is_here(hosts[index])),
            default=None,
        )

    async def _ask_host_about_job(self, index: int) -> None:
        """Ask one host about the job, and learn of further hosts from its record."""
        host = self._job.hosts[index]
        try:
            async with connect_admin(host, self._login_semaphore) as admin:
                if await admin.has_processes() or await _host_has_outcome(admin, self._job):
                    self._hosts_knowing_job.append(index)
                    return
                record = await fetch_record(self._job, admin)
                # Note whether the job's files have been deleted on this host. The first host and
                # hosts that joined always write a record. Any other host has none if its agent
                # never registered, so there we also look for logs.
                should_have_record = index == 0 or host.joined
                if record is not None:
                    updated = await store_learned_hosts(self._job, record)
                    # Merge instead of assigning, since another task may have changed our record
                    # while we waited.
                    self._job = jobs.merge(updated, self._job)
                elif should_have_record or not await _host_has_logs(admin):
                    self._hosts_without_job_files.append(index)
            self._hosts_not_knowing_job.append(index)
        except RuntimeFault as error:
            self._errors_by_host[index] = error

    def _conclude_failed_search(self) -> _SearchResult:
        """Return the result of a search in which no host knew the job.

        Raise `RuntimeFault` if too few hosts have answered to tell whether the job still runs.
        """
        hosts = self._job.hosts
        if (
            len(hosts) < VOTER_COUNT
            and 0 in self._hosts_not_knowing_job
            and 0 not in self._hosts_without_job_files
        ):
            # A job with so few hosts has only ever had the first host as its master, and that host
            # still has its record. So its answer is final.
            return _SearchResult(hosts[0])

        silent = self._exclude_lost_hosts(sorted(self._errors_by_host))
        only_we_answered = all(jobs.is_here(hosts[index]) for index in self._hosts_not_knowing_job)
        if not self._hosts_not_knowing_job or (silent and only_we_answered):
            # No other machine has answered. This machine may be cut off from the network, so we
            # cannot conclude that the job is gone.
            reasons = [
                f"{hosts[index].name}: {error}" for index, error in self._errors_by_host.items()
            ]
            raise RuntimeFault("; ".join(sorted(reasons)[:3]))

        doubts = []
        if silent:
            doubts.append(f"{self._join_host_names(silent)} cannot be asked")
        wiped = self._exclude_lost_hosts(self._hosts_without_job_files)
        if wiped and self._job.is_open:
            doubts.append(f"the job's files are gone on {self._join_host_names(wiped)}")
        return _SearchResult(
            hosts[self._hosts_not_knowing_job[0]], is_exhausted=True, doubt="; ".join(doubts)
        )

    def _exclude_lost_hosts(self, indices: list[int]) -> list[int]:
        return [index for index in indices if not self._job.hosts[index].lost]

    def _join_host_names(self, indices: list[int]) -> str:
        return join_names([self._job.hosts[index].name for index in indices], 8)


async def _host_has_outcome(admin: AdminConnection, job: JobRecord) -> bool:
    answer = await admin.ask(OutcomeRequest(job.peer))
    return answer.outcome is not None


async def _host_has_logs(admin: AdminConnection) -> bool:
    """Return whether the connected host still has the job's log folder."""
    try:
        await admin.ask(LogsRequest(LogQuery(), positions=None, ranks=()))
    except RuntimeFault:
        return False
    return True
