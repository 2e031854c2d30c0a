"""A launch that a program owns: a `Launcher` on a thread of its own, which prints as the program does."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from runtime.base import futures, program
from runtime.base.loop_thread import LoopThread
from runtime.control.failures import STOPPED, USAGE
from runtime.errors import ConfigError, MisuseError, RuntimeFault, suggest_name
from runtime.job import JobSpec, raise_problems
from runtime.launcher import per_node, slurm
from runtime.launcher.facts import gather_facts
from runtime.launcher.flags import FLAGS_BY_NAME, Flag
from runtime.launcher.options import PER_ROLE_FLAGS, LaunchOptions, parse_options
from runtime.launcher.run import Launcher
from runtime.launcher.session import LaunchEvent
from runtime.plan import shipping
from runtime.status.report import Outcome, format_failure_box

logger = logging.getLogger(__name__)

STOP_REASON = "stopped by a program"
_UNNAMED = "job"
"""What a builder calls its job."""
_NOT_FROM_PYTHON = (
    "help",
    "dry_run",
    "json",
    "stdin",
    "job_file",
    "entry_text",
    "module",
    "no_python",
    "nnodes",
    *PER_ROLE_FLAGS,
)


class Launching:
    """Starts the job, and returns when its workers are being started. The job ends with this process at the latest.

    `given`: `output`, `on_event` and the launcher's options, as `runtime.start` takes them.
    """

    def __init__(
        self, job: JobSpec, name: str | None, given: dict[str, Any], *, driven: bool
    ) -> None:
        self._output: bool = given.pop("output", True)
        self._on_event: Callable[[LaunchEvent], object] | None = given.pop("on_event", None)
        options = replace(_options(given), job=_packed(job, name), driven=driven)
        facts = gather_facts(options)
        self.run = Launcher(replace(options, path=shipping.get_import_path()), facts)
        self._pid, self._begun, self._waiting = os.getpid(), False, 0
        self._settled = futures.SafeFuture[None]()
        self._aside = LoopThread(self._live(), "runtime-launch")
        self.ended = self._aside.future
        """Gives the outcome, or None when the job has been detached."""
        atexit.register(self._at_exit)
        self.ended.add_done_callback(lambda _: atexit.unregister(self._at_exit))
        self.ended.add_done_callback(lambda _: self._settled.settle())
        try:
            self._settled.result()
        except BaseException:
            self.stop(force=True)
            self.ended.exception()
            raise
        if not self._begun and (outcome := self.ended.result()):
            raise (ConfigError if outcome.code == USAGE else RuntimeFault)(outcome.reason)

    def stop(self, code: int = STOPPED, *, force: bool = False) -> None:
        """From any thread; `ended` follows in a bounded time."""
        self._aside.call_soon(partial(self.run.stop, STOP_REASON, code, force=force))

    @contextmanager
    def let_end(self) -> Iterator[None]:
        """While any thread is in this block, the job may end when its own drivers have returned."""

        def count(more: int) -> None:
            self._waiting += more
            self.run.hold(self.run.options.driven and not self._waiting)

        self._aside.call_soon(partial(count, 1))
        try:
            yield
        finally:
            self._aside.call_soon(partial(count, -1))

    def _at_exit(self) -> None:
        if os.getpid() != self._pid:
            return
        if self._begun and not self.run.options.driven:
            logger.warning(
                "job %s is stopped unfinished, since its program ends: call wait(), or "
                "submit(detach=True)",
                self.run.job.job_id,
            )
        self.stop()
        self.ended.exception()

    async def _live(self) -> Outcome | None:
        outcome = await self.run.run(self._take)
        if self._output and self._begun and outcome and outcome.summary != STOP_REASON:
            _print("stderr", format_failure_box(outcome, 100))
        return outcome

    async def _take(self, event: LaunchEvent) -> None:
        if event.kind == "begun":
            self._begun = True
            if not self.run.options.detach:
                self._settled.settle()
        try:
            await asyncio.to_thread(self._show, event)
        except RuntimeError:  # no new threads while the interpreter exits
            self._show(event)

    def _show(self, event: LaunchEvent) -> None:
        if self._output and event.data:
            _print(event.kind, event.data.decode(errors="backslashreplace"))
        elif self._output and event.kind in ("message", "restarting"):
            _print("stderr", f"runtime: {event.text}\n")
        try:
            if self._on_event is not None:
                self._on_event(event)
        except BaseException:
            logger.exception("on_event failed")


def _print(name: str, text: str) -> None:
    """By `sys`, where notebooks and test runners look. Without a reader the job goes on: the log files have it all."""
    with suppress(OSError, ValueError, AttributeError):
        stream = getattr(sys, name)
        encoding = getattr(stream, "encoding", None) or "utf-8"
        stream.write(text.encode(encoding, "backslashreplace").decode(encoding))
        stream.flush()


def _packed(job: object, name: str | None) -> JobSpec:
    if not isinstance(job, JobSpec):
        raise MisuseError(
            f"a job is what JobBuilder.build() or job_from_toml() gives, not {job!r:.60}"
        )
    if actor := os.environ.get("RUNTIME_ACTOR"):
        raise MisuseError(
            f"the worker {actor} would start a job itself; if its module does that when it is imported, put "
            'it under `if __name__ == "__main__":`. On purpose: runtime.add_roles(), or the command `peer-runtime launch`'
        )
    if not name:
        name = program.find_name() if job.name == _UNNAMED else job.name
    try:
        return replace(job, name=str(name), config=shipping.pickle_for_workers(job.config))
    except ValueError as error:
        raise ConfigError(f"config: {error}") from error


def _options(given: Mapping[str, Any]) -> LaunchOptions:
    """Keyword arguments, read as the flags of the same names."""
    flags = {
        n[2:].replace("-", "_"): f
        for n, f in FLAGS_BY_NAME.items()
        if n[:2] == "--" and f.field not in _NOT_FROM_PYTHON
    }
    raise_problems(
        [
            f"{key}: no option of start() or submit(){suggest_name(key, flags)}"
            for key in given
            if key not in flags
        ]
    )
    argv = ["--job=job"]
    for key, value in given.items():
        if value is not None and value is not False:
            argv += [f"--{key}{text}" for text in _texts(flags[key], value)]
    options = parse_options(
        argv + ["--no-tag-output"] * (given.get("tag_output") is False), os.environ
    )
    if per_node.is_selected(options, os.environ):
        raise ConfigError(
            "PET_NNODES (or RUNTIME_NNODES) says that this is one of several nodes, each of which would start a job of its "
            "own: run `peer-runtime launch` on each, and call runtime.add_roles in a worker; or unset it"
        )
    if slurm.needs_submission(options, os.environ):
        raise ConfigError(
            'launcher="slurm": run this program inside an allocation (salloc, sbatch)'
        )
    return options


def _texts(flag: Flag, value: Any) -> list[str]:
    if isinstance(value, Mapping):
        value = [f"{key}{'=' if flag.many else ':'}{item}" for key, item in value.items()]
    if not isinstance(value, list | tuple):
        return ["" if value is True else f"={value}"]
    if flag.many:
        return [f"={item}" for item in value]
    if flag.metavar == "WORDS":
        return ["=" + shlex.join(map(str, value))]
    return ["=" + (":" if flag.metavar == "LOW:HIGH" else ",").join(map(str, value))]
