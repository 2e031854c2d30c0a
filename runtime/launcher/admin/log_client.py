"""Read the output of a job's workers from all its hosts, also while hosts join or after its end."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from runtime.base.concurrency import aio
from runtime.errors import RuntimeFault, join_names
from runtime.job.role_names import is_name_of_role
from runtime.launcher.admin.admin_client import (
    MAX_CONCURRENT_LOGINS,
    AdminConnection,
    connect_admin,
)
from runtime.launcher.admin.host_search import run_on_admin_host
from runtime.launcher.admin.job_client import fetch_job_outcome, fetch_newest_record, read_records
from runtime.processes.disks import find_log_folder
from runtime.status import jobs, logfiles
from runtime.status.history.history_files import locate_history_files, name_agent
from runtime.status.logfiles import ANY_WORKER, LogPiece, LogQuery
from runtime.status.messages import LogsRequest
from runtime.status.records import EndedJob, JobHost, JobRecord, MissingJob

_POLL_INTERVAL_S = 0.2
"""How long a reader that follows a host's logs waits before it asks for more."""
_HOST_CHECK_INTERVAL_S = 1.0
"""How often a followed job is checked for new hosts and moved workers."""

ShowLogCallback = Callable[[str, LogPiece | RuntimeFault], Awaitable[None]]
"""A callback that gets a host's name and either a piece of its logs or the error of reading them.
"""


async def read_logs(
    job: JobRecord,
    query: LogQuery,
    show: ShowLogCallback,
    *,
    follow: bool = False,
    on_cut: Callable[[], None] = lambda: None,
) -> None:
    """Pass the workers' output to `show`. With `follow`, go on until the job has ended.

    `on_cut` is called for each host on which the query leaves out earlier lines.
    """
    job.refuse_if_embedded()
    await _LogCollector(job, query, show, follow, on_cut).run()


class _LogCollector:
    """Reads a job's logs from all its hosts, including hosts that join meanwhile."""

    def __init__(
        self,
        job: JobRecord,
        query: LogQuery,
        show: ShowLogCallback,
        follow: bool,
        on_cut: Callable[[], None],
    ) -> None:
        self._job = job
        self._query = query
        self._show = show
        self._on_cut = on_cut
        # Never follow a job that is known only from its log folder. The folder does not show
        # whether the job still runs, so we would not know when to stop.
        self._is_following = follow and not job.is_from_log_folder
        self._login_semaphore = asyncio.Semaphore(MAX_CONCURRENT_LOGINS)
        self._exit_stack = AsyncExitStack()
        self._readers: list[asyncio.Task[None]] = []
        self._ranks_with_reader: set[tuple[str, str, int]] = set()
        """The host name, role and rank of each log for which a reader has been started."""
        self._source_by_file: dict[tuple[str, int, int, str], JobHost] = {}
        """The one host from which each file is shown. With a shared disk, several hosts see it."""
        self._workers_elsewhere: list[str] = []
        """The workers whose logs this machine does not see."""

    async def run(self) -> None:
        """Start a reader for each host, and wait until all have finished."""
        async with self._exit_stack:
            await self._start_new_readers()
            try:
                end = await run_on_admin_host(self._job, self._start_readers_as_hosts_change)
                if isinstance(end, MissingJob):
                    await self._show("the job", RuntimeFault(end.reason))
            except RuntimeFault as error:
                if self._is_following:
                    await self._show("the job", error)
            self._is_following = False
            await asyncio.gather(*self._readers)
        if self._job.is_from_log_folder and self._workers_elsewhere:
            workers = join_names(self._workers_elsewhere)
            problem = f"the folder lacks the output of {workers}, whose host may have its own"
            await self._show("the job", RuntimeFault(problem))

    async def _start_readers_as_hosts_change(
        self, admin: AdminConnection
    ) -> EndedJob | MissingJob | None:
        """Start readers for new hosts and moved workers: once, or until a followed job ends."""
        if not self._is_following:
            await self._update_record(admin)
            return None
        is_running = True
        while is_running:
            is_running = await admin.has_processes(_HOST_CHECK_INTERVAL_S)
            await self._update_record(admin)
        return await fetch_job_outcome(self._job, admin)

    async def _update_record(self, admin: AdminConnection) -> None:
        newest = await fetch_newest_record(self._job, admin)
        if newest != self._job:
            self._job = newest
            await self._start_new_readers()

    async def _start_new_readers(self) -> None:
        for source in await read_records(self._choose_new_hosts_to_read):
            reader = aio.background(self._read_host_logs(source), source.name)
            self._readers.append(await self._exit_stack.enter_async_context(reader))

    def _choose_new_hosts_to_read(self) -> list[JobHost]:
        """Return the hosts to read from, each with its ranks that have no reader yet. This blocks.

        This machine stands in for every host whose files it can see.
        """
        folder = find_log_folder(self._job.log_dir)
        local_ranks: list[tuple[str, int]] = []
        sources = []
        for host in self._job.hosts:
            ranks = self._claim_unread_ranks(host)
            first_logs = {(role, rank, host.since.get(f"{role}-{rank}", 0)) for role, rank in ranks}
            unseen = [
                f"{role}-{rank}"
                for role, rank, attempt in sorted(first_logs)
                if not os.path.isdir(f"{folder}/attempt_{attempt}/{role}/{rank}")
            ]
            # Read the host's logs on this machine if all their folders are here. If the record does
            # not name the workers (`ANY_WORKER`), look for the host's event file instead, which
            # shows that the host writes into this folder.
            history = locate_history_files(folder, name_agent(host.machine, host.process))
            if not unseen or (ANY_WORKER in ranks and os.path.exists(history.events)):
                local_ranks += ranks
            else:
                sources.append(host._replace(ranks=tuple(ranks)))
                self._workers_elsewhere += (
                    [f"{host.name}'s workers"] if ANY_WORKER in ranks else unseen
                )
        if local_ranks:
            first_host = self._job.hosts[0]
            here = first_host._replace(ranks=tuple(local_ranks), machine=socket.gethostname())
            sources.insert(0, here)
        return sources

    def _claim_unread_ranks(self, host: JobHost) -> list[tuple[str, int]]:
        """Return a host's selected ranks that have no reader yet, and mark them as covered."""
        selected = [
            (role, rank)
            for role, rank in host.ranks
            if self._is_role_selected(role) and self._query.rank in (None, rank)
        ]
        if self._job.has_forgotten_workers and self._query.role not in self._job.roles:
            selected = [ANY_WORKER]
        unread = [each for each in selected if (host.name, *each) not in self._ranks_with_reader]
        self._ranks_with_reader.update((host.name, *each) for each in unread)
        return unread

    def _is_role_selected(self, role: str) -> bool:
        """Return whether the query names a role. A role's exact name selects no other."""
        if self._query.role is None or self._query.role == role:
            return True
        return is_name_of_role(self._query.role, role) and self._query.role not in self._job.roles

    async def _read_host_logs(self, source: JobHost) -> None:
        """Show the logs of one host batch by batch, or show why they cannot be read."""
        query = self._query
        if ANY_WORKER not in source.ranks and query.role not in self._job.roles:
            # `query.role` is not the exact name of a role. The roles that it selects are already in
            # `source.ranks`, so the host need not filter by it.
            query = query._replace(role=None)
        try:
            if self._job.is_from_log_folder:
                files = logfiles.find_log_files(
                    source.log_dir, query, set(source.ranks) - {ANY_WORKER}
                )
                await read_records(
                    jobs.refuse_outward_links, source.log_dir, (file.path for file in files)
                )
            async with connect_admin(source, self._login_semaphore) as admin:
                positions = None
                while True:
                    # Read the flag before asking for the logs, so that one more request follows the
                    # job's end.
                    was_following = self._is_following
                    batch = await admin.ask(LogsRequest(query, positions, source.ranks))
                    positions = batch.positions
                    if batch.is_cut:
                        self._on_cut()
                    for piece in batch.pieces:
                        await self._show_piece_unless_duplicate(source, piece)
                    if batch.more:
                        await asyncio.sleep(0)
                    elif was_following:
                        await asyncio.sleep(_POLL_INTERVAL_S)
                    else:
                        return
        except RuntimeFault as error:
            await self._show(source.name, error)

    async def _show_piece_unless_duplicate(self, source: JobHost, piece: LogPiece) -> None:
        """Show a piece of a log under the name of its worker's host, unless the same file is
        already being read through another host.
        """
        file = (piece.role, piece.rank, piece.attempt, piece.stream)
        if self._source_by_file.setdefault(file, source) is source:
            host_name = self._job.find_host_of(piece.role, piece.rank, piece.attempt)
            # If the record no longer lists this worker and the job has several hosts, name no host.
            # On a shared disk, `source` also sees the logs of other hosts' workers.
            is_uncertain = ANY_WORKER in source.ranks and len(self._job.hosts) > 1
            await self._show(host_name or ("" if is_uncertain else source.name), piece)
