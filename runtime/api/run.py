"""Jobs from Python: `start`, `attach`, `JobSpec.submit`, and the `Run` that they give.

A `Run` composes three things: the launch, if this program owns the job (`api/start.py`); the program as a peer
(`api/attach.py`); and the questions that the commands ask, too (`launcher/job_client.py`).
"""

from __future__ import annotations

import asyncio
import atexit
import gc
import logging
import os
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Self, TypeVar

from runtime.api.attach import Attachment
from runtime.api.start import STOP_REASON, Launching
from runtime.base import program
from runtime.base.loop_thread import LoopThread
from runtime.calls import context, unfinished
from runtime.calls.group import RoleGroup
from runtime.control.client import ControlClient
from runtime.control.failures import HOST_LOST, STOPPED
from runtime.control.public import run_with_client, run_with_client_async
from runtime.errors import (
    Closed,
    Failure,
    MisuseError,
    QuorumLost,
    RuntimeFault,
    Timeout,
    WorkerFailureError,
    suggest_name,
)
from runtime.job import JobSpec, OpenJob
from runtime.launcher import job_client
from runtime.status import report
from runtime.status.logfiles import LogPiece, LogQuery
from runtime.status.logprint import LogPrinter
from runtime.status.records import EndedJob, JobRecord, JobStatus, MissingJob
from runtime.status.screens import build_ended_status

logger = logging.getLogger(__name__)

T = TypeVar("T")

_LOOK_S = 0.05
_LINES_AHEAD = 100_000


class _Slot:
    """A process has one node, so it is a peer of one job at a time: `run`'s."""

    lock = threading.RLock()
    run: Run | None = None


def start(
    job: JobSpec, hosts: str | Sequence[str] | None = None, name: str | None = None, **options: Any
) -> Run:
    """Start the job with this program as its actor `driver-0`. Returns when the workers are being started.

    `hosts`: as `--hosts`, text or list. `options`: the launcher's (`log_dir=`, `timeout=`, `ssh_args=`, …); `output=False`:
    print nothing; `on_event=`: a callback for each `Event`. The job stays until `wait()`, `stop()`, the end of the `with`
    block or of the program, unless it fails.

    Raises `ConfigError` for a job that cannot be planned, `RuntimeFault` naming hosts that cannot be used, `MisuseError`
    while this program is a peer of another job.
    """
    if options.get("detach"):
        raise MisuseError(
            "a job that this program drives ends with it; use job.submit(detach=True)"
        )
    with _Slot.lock:
        _refuse_second()
        program.watch_exit()
        launch = Launching(job, name, {"hosts": hosts, **options}, driven=True)
        run = Run(launch.run.job, launch)
        try:
            run._attach()
        except BaseException:
            run.stop(force=True)
            raise
        atexit.unregister(_at_exit)
        atexit.register(_at_exit)  # later than the launch's own, so it runs first
    return run


def attach(job_id: str | None = None) -> Run:
    """Make this program a peer of a job of this user's: by id, the beginning of one, or name; None: the newest that runs.

    Raises `MisuseError` when there is no such job, and while this program is a peer of another one.
    """
    run = Run(_blocking(job_client.find_job(job_id)))
    if job_id is None and run.status().exit_code is not None:
        raise MisuseError(f"no job of this user's runs; the newest, {run.job_id}, has ended")
    run._attach()
    return run


async def start_async(
    job: JobSpec, hosts: str | Sequence[str] | None = None, name: str | None = None, **options: Any
) -> Run:
    """`start`, while this event loop goes on. If it is cancelled, the job is stopped."""
    return await _unless_cancelled(partial(start, job, hosts, name, **options))


async def attach_async(job_id: str | None = None) -> Run:
    """`attach`, while this event loop goes on."""
    return await _unless_cancelled(partial(attach, job_id))


def submit(job: JobSpec, name: str | None, blocking: bool, **options: Any) -> int | Run:
    """See `JobSpec.submit`."""
    launch = Launching(job, name, options, driven=False)
    run = Run(launch.run.job, None if launch.run.options.detach else launch)
    if not blocking:
        return run
    with run:
        code = run.wait()
    if code and program.discards_result():
        logger.error(
            "job %s has failed with exit code %d, and the program goes on as if it had not: "
            "write sys.exit(job.submit()), or check what submit() returns",
            run.job_id,
            code,
        )
    return code


class Run:
    """A job that runs, or has ended. Any thread may use it; what blocks has an `…_async` twin.

    As a context manager (also `async with`) it stops a job that this program owns, and leaves any other running. It raises
    `WorkerFailureError` if an own job had failed and neither `wait` nor `stop` has told so.
    """

    def __init__(self, job: JobRecord, launch: Launching | None = None) -> None:
        self._job, self._launch, self._pid = job, launch, os.getpid()
        self._attachment: Attachment | None = None
        self._told: report.Outcome | None = None
        """The outcome, once `wait` or `stop` has given it to the program."""

    def __repr__(self) -> str:
        return f"<Run of job {self.job_id} ({self._job.name})>"

    @property
    def job_id(self) -> str:
        """For `attach` and the commands."""
        return self._job.job_id

    @property
    def outcome(self) -> report.Outcome | None:
        """How the job ended; None while it runs. Of another program's job it is known after `wait` or `stop`."""
        launch = self._launch
        return launch.ended.result() if launch and launch.ended.done() else self._told

    def group(self, role: str) -> RoleGroup:
        """The workers of a role, to be called. Raises `MisuseError` where they cannot be reached from, saying where to run
        the program; after the job's end `WorkerFailureError` or `Closed`."""
        self._raise_failure()
        if self.outcome is not None:
            raise Closed(f"job {self.job_id} has ended: {self.outcome.summary}")
        (self._attachment or self._attach()).use()
        return RoleGroup(role)

    def status(self) -> JobStatus:
        """The job's stage and, while it runs, its workers."""
        return _blocking(self.status_async())

    async def status_async(self) -> JobStatus:
        seen = await job_client.query_state(self._job)
        if (
            isinstance(seen, MissingJob) and self.outcome is not None
        ):  # it could not be written down
            seen = EndedJob(self.outcome, 0.0)
        return seen if isinstance(seen, JobStatus) else build_ended_status(self._job, seen)

    def logs(
        self, role: str | None = None, rank: int | None = None, follow: bool = False
    ) -> Iterator[str]:
        """The lines that workers have printed, with their prefix; `follow`: until the job ends, as in `wait`. If a host cannot be asked,
        a `RuntimeFault` follows the lines of the others."""
        with closing(self._lines(role, rank, follow)) as lines:
            for line in lines:
                if line is None:
                    time.sleep(_LOOK_S)
                else:
                    yield line

    async def logs_async(
        self, role: str | None = None, rank: int | None = None, follow: bool = False
    ) -> AsyncIterator[str]:
        with closing(self._lines(role, rank, follow)) as lines:
            for line in lines:
                await asyncio.sleep(_LOOK_S if line is None else 0)
                if line is not None:
                    yield line

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the job's end and give its exit code; the job does not stay for this program meanwhile. One without
        driver roles runs until it fails or is stopped. Raises `Timeout`; the job goes on then, as it does after Ctrl-C."""
        return _blocking(self.wait_async(timeout))

    async def wait_async(self, timeout: float | None = None) -> int:
        try:
            with self._awaiting_end():
                async with asyncio.timeout(timeout):
                    self._told = self.outcome or await self._end()
        except TimeoutError:
            raise Timeout(
                f"job {self.job_id} has not ended within {timeout} s", timeout or 0
            ) from None
        await self._leave()
        return self._told.code

    def stop(self, force: bool = False) -> int:
        """End the job, whoever started it, and give its exit code: 143 unless it had ended. Workers have the shutdown
        timeout; `force` kills them at once."""
        return _blocking(self.stop_async(force))

    async def stop_async(self, force: bool = False) -> int:
        self._refuse_forked()
        if self._launch is not None:
            self._launch.stop(force=force)
        elif self.outcome is None:
            left = await job_client.stop(self._job, STOP_REASON, force=force)
            if lines := [f"{host}: {word}" for host, words in left.items() for word in words]:
                raise RuntimeFault("\n".join(lines))
        return await self.wait_async()

    def restart(self, role: str | None = None) -> None:
        """Start the workers of a role (None: of all roles) anew; later calls reach the new ones. It uses up no restart."""
        _blocking(self.restart_async(role))

    async def restart_async(self, role: str | None = None) -> None:
        await self._check_role(role)
        await job_client.restart(self._job, role)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *raised: Any) -> None:
        if os.getpid() == self._pid:  # a forked child may leave the block, too
            _blocking(self.__aexit__(*raised))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._launch is None or self._told is not None:
            return await self._leave()
        try:
            # A driver that leaves its block without an error has finished the job, once its calls are.
            is_finished = self._launch.run.options.driven and not program.is_failure(error)
            if is_finished and self._is_peer:
                with suppress(Closed, MisuseError):  # the job has ended meanwhile
                    is_finished = await run_with_client_async(self._finish_calls)
            self._launch.stop(0 if is_finished else STOPPED)
            await self.wait_async()
        finally:
            self._launch.stop(force=True)  # a second Ctrl-C
        # An error of the program's own is not replaced.
        if error is None or (isinstance(error, RuntimeFault) and kind is not WorkerFailureError):
            self._raise_failure()

    # -- inside -------------------------------------------------------------------------------

    @property
    def _is_peer(self) -> bool:
        return self._attachment is not None and not self._attachment.over and self.outcome is None

    async def _finish_calls(self, control: ControlClient, *, at_exit: bool = False) -> bool:
        """Wait for the program's open calls. If some are cut off, return False and fail the program."""
        timeout_s = self._job.shutdown_timeout_s
        endpoint = context.get_current().endpoint
        cause = f"the call was cut off, since its job was ended after {timeout_s:g} s"
        late = await unfinished.finish_calls(
            endpoint, control.roles(), timeout_s, cause, at_exit=at_exit
        )
        if late:
            calls = unfinished.describe_calls(late)
            problem = (
                f"the end of job {self.job_id} has cut off {calls} after {timeout_s:g} s: wait "
                "for a call's result first, or cancel a call that never ends"
            )
            logger.warning("%s", problem)
            program.fail_at_exit(problem)
        return not late

    def _attach(self) -> Attachment:
        with _Slot.lock:
            if (first := self._first)._is_peer:
                assert first._attachment is not None
                return first._attachment  # borrowed: only `first` closes it
            if self._attachment is None:
                _refuse_second()
                owner = self._launch is not None and self._launch.run.options.driven
                self._attachment, _Slot.run = Attachment(self._job, owner=owner), self
                self._attachment.settle()
            return self._attachment

    async def _leave(self) -> None:
        self._first._told = self._told or self._first._told
        if self._attachment is not None:
            await asyncio.to_thread(self._attachment.close)
            self._attachment = None
            # A closed node keeps two descriptors until it is collected, since other threads may
            # still use it. It is old by now, and Python looks at old objects only rarely.
            gc.collect()

    @contextmanager
    def _awaiting_end(self) -> Iterator[None]:
        self._refuse_forked()
        if self._attachment is not None:
            self._attachment.take_calls()
        launch = self._launch or self._first._launch
        with launch.let_end() if launch else nullcontext():
            yield

    @property
    def _first(self) -> Run:
        """A program may attach to a job whose peer it is already: this is the `Run` that made it one."""
        first = _Slot.run
        if first and first._job.peer == self._job.peer and first._pid == self._pid:
            return first
        return self

    def _refuse_forked(self) -> None:
        if os.getpid() != self._pid:
            raise MisuseError(
                f"this Run belongs to process {self._pid}, from which this one was forked"
            )

    async def _end(self) -> report.Outcome:
        if self._launch and (outcome := await asyncio.wrap_future(self._launch.ended)):
            return outcome
        end = await job_client.wait_for_end(self._job)
        if isinstance(end, EndedJob):
            return end.outcome
        return report.Outcome(HOST_LOST, "lost a host", self.job_id, detail=end.reason)

    def _raise_failure(self) -> None:
        end = self.outcome
        if end is not None and end.detail.startswith("QuorumLost"):
            raise QuorumLost(f"job {self.job_id}: {end.detail}")
        if end is not None and (end.failures or end.code not in (0, STOPPED)):
            failures = [
                Failure(f.role, f.rank, f.host, f.cause, tuple(f.last_lines)) for f in end.failures
            ]
            trace = end.failures[0].error.get("traceback", "") if end.failures else ""
            raise WorkerFailureError(
                f"job {self.job_id} {end.summary}: {end.reason}\n{trace}".rstrip(), failures
            )

    async def _check_role(self, role: str | None) -> None:
        if role is None or role in self._job.roles:
            return
        self._job = await job_client.refresh_record(self._job)  # it may have been added
        if role not in (roles := {*self._job.roles, *(await self.status_async()).roles}):
            raise MisuseError(
                f"the job has no role {role!r}{suggest_name(role, roles)}; it has {', '.join(sorted(roles))}"
            )

    def _lines(
        self, role: str | None, rank: int | None, follow: bool
    ) -> Generator[str | None, None, None]:
        """None: there is no line at the moment."""
        _blocking(self._check_role(role))
        lines: deque[bytes] = deque()
        reading = LoopThread(
            _read(self._job, LogQuery(role, rank, lines=None), follow, lines), "runtime-logs"
        )
        try:
            with self._awaiting_end() if follow else nullcontext():
                while not reading.future.done() or lines:
                    yield lines.popleft().decode(errors="backslashreplace") if lines else None
            reading.result()
        finally:
            reading.cancel()


JobHandle = Run


async def _read(job: JobRecord, query: LogQuery, follow: bool, lines: deque[bytes]) -> None:
    printer = LogPrinter(
        lambda text: lines.extend(text.splitlines()), several_hosts=len(job.hosts) > 1
    )
    silent = []

    async def show(host: str, item: LogPiece | RuntimeFault) -> None:
        if isinstance(item, RuntimeFault):
            silent.append(f"no output of {host}: {item}")
        else:
            printer.show(host, item)
        while len(lines) > _LINES_AHEAD:  # noqa: ASYNC110 - the reader is on another thread
            await asyncio.sleep(_LOOK_S)

    await job_client.read_logs(job, query, show, follow=follow)
    printer.end()
    if silent:
        raise RuntimeFault("\n".join(silent))


def _blocking(work: Coroutine[Any, Any, T]) -> T:
    return LoopThread(work, "runtime-question").result()


def _at_exit() -> None:
    """Let the calls of a program that has not failed finish, before its job is stopped."""
    run = _Slot.run
    if run is None or run._launch is None or run._pid != os.getpid() or not run._is_peer:
        return
    code = program.find_exit_code()
    if code:
        return
    with suppress(Closed, MisuseError):  # the job has ended meanwhile
        run_with_client(partial(run._finish_calls, at_exit=True), "asyncio.to_thread")
    # A job of groups or pipelines has no work but the program's. Any other is stopped unfinished.
    is_the_programs = isinstance(run._launch.run.options.job, OpenJob)
    if is_the_programs and code == 0 and program.get_failure() is None:
        run._launch.stop(0)


def _refuse_second() -> None:
    if (run := _Slot.run) is not None and run._pid == os.getpid():
        if run._is_peer:
            raise MisuseError(
                f"this program is a peer of job {run.job_id} ({run._job.name}), and can be of one at a time: "
                f"leave its `with` block, or end it with runtime.attach({run.job_id!r}).stop()"
            )
        if run._attachment is not None:
            run._attachment.close()
    if context.get_installed() is not None or context.get_unclaimed_spec() is not None:
        raise MisuseError(
            "this process is a worker of a job already; if its module starts a job when it is imported, put that "
            'under `if __name__ == "__main__":`'
        )


async def _unless_cancelled(make: Callable[[], Run]) -> Run:
    making = asyncio.get_running_loop().run_in_executor(None, make)
    try:
        return await asyncio.shield(making)
    except asyncio.CancelledError as error:
        with suppress(RuntimeFault):
            await (await making).__aexit__(type(error), error, None)
        raise
