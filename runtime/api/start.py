"""Run a launcher on a thread of the program that owns the job, and print what the job prints."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from runtime.api.keywords import parse_keywords
from runtime.base.concurrency import futures
from runtime.base.concurrency.loop_thread import LoopThread
from runtime.base.user_program import program
from runtime.control.failures import STOPPED, USAGE
from runtime.errors import ConfigError, MisuseError, RuntimeFault
from runtime.job import JobSpec
from runtime.launcher.facts import gather_facts
from runtime.launcher.run import Launcher
from runtime.launcher.session import LaunchEvent
from runtime.plan import shipping
from runtime.status.report import Outcome, format_failure_box

logger = logging.getLogger(__name__)

STOP_REASON = "stopped by a program"
_DEFAULT_JOB_NAME = "job"
"""The name of a job that its builder has not named."""
_FAILURE_BOX_WIDTH = 100


class BackgroundLaunch:
    """A job that this process has launched. It ends with this process at the latest.

    The constructor returns when the workers are being started. `keywords` are those of
    `runtime.start`. With `driven`, this program is the job's driver.
    """

    def __init__(
        self, job: JobSpec, name: str | None, keywords: dict[str, Any], *, driven: bool
    ) -> None:
        self._prints_output: bool = keywords.pop("output", True)
        self._on_event: Callable[[LaunchEvent], object] | None = keywords.pop("on_event", None)
        options = replace(parse_keywords(keywords), job=_prepare_job(job, name), driven=driven)
        facts = gather_facts(options)
        self.launcher = Launcher(replace(options, path=shipping.get_import_path()), facts)

        self._pid = os.getpid()
        self._has_begun = False
        self._waiter_count = 0
        self._begun_or_ended = futures.SafeFuture[None]()
        self._thread = LoopThread(self._run_launcher(), "runtime-launch")
        self.ended = self._thread.future
        """Its result is the job's outcome, or None if the job has been detached."""
        atexit.register(self._stop_at_exit)
        self.ended.add_done_callback(lambda _: atexit.unregister(self._stop_at_exit))
        self.ended.add_done_callback(lambda _: self._begun_or_ended.settle())
        self._wait_until_workers_start()

    def stop(self, code: int = STOPPED, *, force: bool = False) -> None:
        """Ask the job to stop, from any thread. `ended` is done a bounded time later."""
        self._thread.call_soon(partial(self.launcher.stop, STOP_REASON, code, force=force))

    @contextmanager
    def let_end(self) -> Iterator[None]:
        """Keep this program from holding the job open while any thread is in this `with` block."""

        def count_waiters(change: int) -> None:
            self._waiter_count += change
            self.launcher.hold(self.launcher.options.driven and not self._waiter_count)

        self._thread.call_soon(partial(count_waiters, 1))
        try:
            yield
        finally:
            self._thread.call_soon(partial(count_waiters, -1))

    def _wait_until_workers_start(self) -> None:
        """Wait until workers are being started, or raise the reason why none will be."""
        try:
            self._begun_or_ended.result()
        except BaseException:
            self.stop(force=True)
            self.ended.exception()
            raise
        if self._has_begun:
            return
        outcome = self.ended.result()
        if outcome is None:
            return
        if outcome.code == USAGE:
            raise ConfigError(outcome.reason)
        raise RuntimeFault(outcome.reason)

    def _stop_at_exit(self) -> None:
        """Stop the job and wait for its end, unless this is a forked child of its owner."""
        if os.getpid() != self._pid:
            return
        if self._has_begun and not self.launcher.options.driven:
            logger.warning(
                "job %s is stopped unfinished, since its program ends: call wait(), or "
                "submit(detach=True)",
                self.launcher.job.job_id,
            )
        self.stop()
        self.ended.exception()

    async def _run_launcher(self) -> Outcome | None:
        outcome = await self.launcher.run(self._handle_event)
        if self._prints_output and self._has_begun and outcome and outcome.summary != STOP_REASON:
            _print("stderr", format_failure_box(outcome, _FAILURE_BOX_WIDTH))
        return outcome

    async def _handle_event(self, event: LaunchEvent) -> None:
        """Show an event on another thread, since printing and the user's callback may block."""
        if event.kind == "begun":
            self._has_begun = True
            if not self.launcher.options.detach:
                self._begun_or_ended.settle()
        try:
            await asyncio.to_thread(self._show_event, event)
        except RuntimeError:  # No thread can be started while the interpreter exits.
            self._show_event(event)

    def _show_event(self, event: LaunchEvent) -> None:
        """Print an event, and pass it to the user's `on_event`."""
        if self._prints_output and event.data:
            _print(event.kind, event.data.decode(errors="backslashreplace"))
        elif (
            self._prints_output and event.kind in ("message", "restarting") and not event.is_repeat
        ):
            _print("stderr", f"runtime: {event.text}\n")
        elif self._prints_output and event.kind == "verdict":
            _print("stderr", event.text)
        try:
            if self._on_event is not None:
                self._on_event(event)
        except BaseException:
            logger.exception("on_event failed")


def _print(stream_name: str, text: str) -> None:
    """Write to `sys.stdout` or `sys.stderr`, which is where notebooks and test runners look."""
    # The job goes on if nobody reads the stream, since the log files have all the output.
    with suppress(OSError, ValueError, AttributeError):
        stream = getattr(sys, stream_name)
        encoding = getattr(stream, "encoding", None) or "utf-8"
        stream.write(text.encode(encoding, "backslashreplace").decode(encoding))
        stream.flush()


def _prepare_job(job: object, name: str | None) -> JobSpec:
    """Return the job with its final name, and with its config pickled for the workers."""
    if not isinstance(job, JobSpec):
        raise MisuseError(
            f"a job is what JobBuilder.build() or job_from_toml() gives, not {job!r:.60}"
        )
    actor = os.environ.get("RUNTIME_ACTOR")
    if actor:
        raise MisuseError(
            f"the worker {actor} would start a job itself; if its module does that when it is "
            'imported, put it under `if __name__ == "__main__":`. '
            "On purpose: runtime.add_roles(), or the command `peer-runtime launch`"
        )
    if not name:
        name = program.find_name() if job.name == _DEFAULT_JOB_NAME else job.name
    try:
        return replace(job, name=str(name), config=shipping.pickle_for_workers(job.config))
    except ValueError as error:
        raise ConfigError(f"config: {error}") from error
