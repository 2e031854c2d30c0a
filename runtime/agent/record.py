"""Keeps the job's record on this host, so that commands find hosts that join and workers that move.

The master keeps its record up to date. A host that joins writes one once: it leads to its agent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from runtime.agent.starting import Ask
from runtime.base import aio
from runtime.errors import ConfigError, RuntimeFault
from runtime.processes.disks import run_in_home
from runtime.status import jobs
from runtime.status.records import JobRecord
from runtime.status.report import Outcome

_NAME = "@record"


class RecordKeeper(aio.Service):
    """Writes one version after the other, and skips those that are out of date by then."""

    def __init__(self) -> None:
        super().__init__("record")
        self._record: JobRecord | None = None
        self._written: JobRecord | None = None
        self._nodes: Sequence[Mapping[str, Any]] = ()
        self.peer = ""
        """The job's first agent, which tells it from others of its id."""
        self._is_sole_writer = False
        """This host has joined, and shares its home with no host that was in the job before."""
        self._writing = asyncio.Lock()

    def take(self, record: JobRecord, *, written: bool) -> None:
        """The launcher's record; `written`: it is on this host already."""
        self._record, self._written = record, record if written else None
        self.update(self._nodes)

    def share(self, ask: Ask) -> None:
        """Keep the record in the control plane, for later masters."""
        assert self._record is not None
        self.spawn(
            ask(
                "directory",
                {
                    "op": "register",
                    "name": _NAME,
                    "last": True,
                    "value": jobs.encode_record(self._record),
                },
            ),
            "share",
        )

    def inherit(self, ask: Ask) -> None:
        """Take the record over from the last master."""

        async def fetch() -> None:
            # It names only the first hosts, so it is not written before the nodes are known.
            self.take(await self._fetch_shared(ask), written=True)

        if self.running:
            self.spawn(fetch(), "inherit")

    def introduce(self, ask: Ask) -> None:
        """Let commands find the job on this host, which has joined it."""

        async def write() -> None:
            with suppress(RuntimeFault, OSError):
                record = await self._fetch_shared(ask)
                status = await ask("membership", {"op": "status"})
                record = jobs.apply_nodes(record, status["nodes"])
                self._is_sole_writer = await run_in_home(partial(jobs.register_or_extend, record))

        if self.running:
            self.spawn(write(), "introduce")

    async def note_end(self, outcome: Outcome) -> None:
        """Write down how the job ended, if no master will do that in this host's home."""
        if self._is_sole_writer:
            with suppress(ConfigError, OSError):
                await run_in_home(partial(jobs.store_outcome_in_home, outcome, self.peer), 1.0)

    async def _fetch_shared(self, ask: Ask) -> JobRecord:
        entry = await ask("directory", {"op": "lookup", "name": _NAME, "quiet": True})
        record = jobs.decode_record(entry["value"])
        self.peer = record.peer
        return record

    def update(self, nodes: Sequence[Mapping[str, Any]]) -> None:
        """The control plane's nodes have changed."""
        self._nodes = nodes
        if self.running:
            self.spawn(self._write(), "write")

    async def _write(self) -> None:
        async with self._writing:
            if (
                self._record
                and (new := jobs.apply_nodes(self._record, self._nodes)) != self._written
            ):
                self._written = new
                with suppress(ConfigError, OSError):
                    await run_in_home(partial(jobs.register, new), 1.0)

    async def _on_close(self) -> None:
        await self._write()
