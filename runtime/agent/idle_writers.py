"""Keep a trainer's checkpoint writer for its next save, which spares the start of a process."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from contextlib import suppress
from typing import NamedTuple

from runtime.base import aio, syscalls
from runtime.processes import descriptors

_POLL_S = 0.005


class WriterProcess(NamedTuple):
    """A child process that saves to `path` for the process `trainer`, and our socket to it."""

    pid: int
    link: socket.socket
    path: str
    trainer: int

    async def wait(self) -> None:
        """Wait for a writer that is about to exit, and reap it."""
        with suppress(ChildProcessError):
            while not os.waitpid(self.pid, os.WNOHANG)[0]:  # noqa: ASYNC110, ASYNC222
                await asyncio.sleep(_POLL_S)


class IdleWriters(aio.Service):
    """Keeps at most one writer for each trainer, and kills it when the trainer exits.

    An idle writer holds no checkpoint's memory.
    """

    def __init__(self) -> None:
        super().__init__("idle writers")
        self._idle: dict[int, tuple[WriterProcess, int]] = {}
        """By the trainer's pid: its writer, and a pidfd of the trainer."""

    def keep(self, writer: WriterProcess) -> None:
        """Take over a writer that waits for another save."""
        self._kill_writer_of(writer.trainer)
        try:
            pidfd = syscalls.pidfd_open(writer.trainer)
        except OSError:  # The trainer has exited.
            self._kill(writer)
            return
        # A restore waits for all writers of dead trainers (`has_orphan`), so none may stay.
        asyncio.get_running_loop().add_reader(pidfd, self._kill_writer_of, writer.trainer)
        self._idle[writer.trainer] = writer, pidfd

    def take(self, memory: int, path: str, trainer: int) -> WriterProcess | None:
        """Send `memory` to the trainer's writer for `path`, and return that writer, if any."""
        if trainer not in self._idle:
            return None
        writer, _ = self._idle[trainer]
        if writer.path != path:
            return None
        self._pop(trainer)
        try:
            descriptors.send(writer.link, memory)
        except OSError:  # The writer has died meanwhile, and a new one will do.
            self._kill(writer)
            return None
        return writer

    async def _on_close(self) -> None:
        for trainer in list(self._idle):
            self._kill_writer_of(trainer)
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _kill_writer_of(self, trainer: int) -> None:
        if trainer in self._idle:
            self._kill(self._pop(trainer))

    def _pop(self, trainer: int) -> WriterProcess:
        writer, pidfd = self._idle.pop(trainer)
        asyncio.get_running_loop().remove_reader(pidfd)
        os.close(pidfd)
        return writer

    def _kill(self, writer: WriterProcess) -> None:
        writer.link.close()
        with suppress(ChildProcessError):
            # Only while the process is our living child is its pid surely not another's.
            reaped_pid, _ = os.waitpid(writer.pid, os.WNOHANG)
            if not reaped_pid:
                os.kill(writer.pid, signal.SIGKILL)
                self.spawn(writer.wait(), "end of a writer")
