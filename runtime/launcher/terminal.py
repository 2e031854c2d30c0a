"""The terminal around a `Launcher`: it shows the events and the failure box, and turns signals into `stop()`.

The first signal asks the job to stop, the second kills it, the third does not even wait for that.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys

from runtime.base import aio
from runtime.base.logs import configure_logging
from runtime.launcher.console import Console
from runtime.launcher.run import Launcher
from runtime.launcher.session import LaunchEvent
from runtime.processes import spawn
from runtime.status import report
from runtime.status.records import JobRecord
from runtime.status.screens import format_duration

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, *spawn.WARNING_SIGNALS)
_TOLD_EVERY_S = 2.0


async def run_in_terminal(run: Launcher) -> int:
    """Run the job and give its exit code; all that it shows is written by then. On the main thread only."""
    return await _Terminal(run).show()


class _Terminal:
    def __init__(self, run: Launcher) -> None:
        self._run, self._console = run, Console()
        self._workers: set[str] = set()
        self._signals, self._warned = 0, False
        self._hurry = asyncio.Event()

    async def show(self) -> int:
        loop = asyncio.get_running_loop()
        configure_logging(self._run.config.log, lambda line: self._say(f"runtime: {line}"))
        began = loop.time()
        for number in _SIGNALS:
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup
                loop.add_signal_handler(number, self._on_signal, number)
        loop.add_signal_handler(signal.SIGTSTP, self._suspend)
        try:
            async with aio.background(self._tell_who_is_left(), "who is left"):
                outcome = await self._run.run(self._on_event)
            if outcome is None:
                self._console.write("stdout", f"{self._run.job.job_id}\n".encode())
                self._mention(_detached_text(self._run.job))
                return 0
            took = format_duration(loop.time() - began)
            self._say(report.format_failure_box(outcome, _width(), took))
            if not outcome.code:
                self._mention(_finished_text(outcome, took))
            return outcome.code
        finally:
            for number in _SIGNALS:
                loop.add_signal_handler(number, self._hurry.set)
            await self._console.close(self._hurry)

    async def _on_event(self, event: LaunchEvent) -> None:
        if event.data:
            self._console.write("stdout" if event.kind == "stdout" else "stderr", event.data)
            await self._console.drain()
        elif event.kind == "started":
            self._workers.add(event.name)
        elif event.kind == "exited":
            self._workers.discard(event.name)
        elif event.kind == "message":
            self._say(f"runtime: {event.text}\n")
        elif event.text:
            self._mention(f"runtime: {event.text}\n")

    def _on_signal(self, number: signal.Signals) -> None:
        if self._warned and number != signal.SIGINT:
            return  # a scheduler may signal several times; workers keep their time to save
        by_slurm = number == signal.SIGTERM and "SLURM_JOB_ID" in os.environ
        self._warned |= by_slurm or number in spawn.WARNING_SIGNALS
        self._signals += 1
        self._hurry.set()
        name = "Ctrl-C" if number is signal.SIGINT else number.name
        hung_up = number is signal.SIGHUP
        reason = "stopped: the terminal was closed" if hung_up else f"stopped by {name}"
        options = self._run.options
        grace_s = options.shutdown_timeout if hung_up or number is signal.SIGINT else options.notice
        self._run.stop(reason, 128 + number, force=self._signals > 1, grace_s=grace_s)
        if self._signals == 1:
            limit = f"for at most {grace_s:g} s"
            how = "Ctrl-C" if self._warned else "again"
            what = "the job" if self._run.is_first else "this host's workers"
            self._say(f"runtime: {name}: stopping {what}, {limit} ({how}: kill it now)\n")
        elif self._signals == 2:
            self._say("runtime: killing the job\n")
        else:
            self._run.abandon()

    def _suspend(self) -> None:
        """Ctrl-Z: the job goes on."""
        self._run.suspend()
        os.kill(os.getpid(), signal.SIGSTOP)

    async def _tell_who_is_left(self) -> None:
        await self._hurry.wait()
        told: list[str] = []
        while True:
            await asyncio.sleep(_TOLD_EVERY_S)
            if (left := sorted(self._workers)) and left != told:
                self._say(f"runtime: {report.describe_waiting(told := left)}\n")

    def _mention(self, text: str) -> None:
        """Unless the user said `-q`."""
        if self._run.options.verbosity >= 0:
            self._say(text)

    def _say(self, text: str) -> None:
        """The launcher's own words go to standard error."""
        self._console.write("stderr", text.encode(errors="backslashreplace"))


def _finished_text(outcome: report.Outcome, took: str) -> str:
    text = f"runtime: job {outcome.job_id} ({outcome.job_name}) finished in {took}"
    if outcome.restarts:
        text += f", {outcome.restarts} restart{'s' if outcome.restarts > 1 else ''}"
    return text + "\n"


def _detached_text(endpoint: JobRecord) -> str:
    """What a user is to know of a job that goes on by itself."""
    job, command = endpoint.job_id, report.get_own_command()
    lines = [
        f"runtime: job {job} runs on {', '.join(endpoint.names)} by itself",
        f"  logs    {endpoint.log_dir}{' on each host' if len(endpoint.hosts) > 1 else ''}",
        f"  see it  {command} status {job}",
        f"          {command} logs -f {job}",
        f"  end it  {command} stop {job}",
    ]
    return "\n".join(lines) + "\n"


def _width() -> int:
    try:
        return min(os.get_terminal_size(sys.stderr.fileno()).columns or 100, 120)
    except (OSError, ValueError):
        return 100
