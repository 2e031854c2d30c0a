"""Let the jobs of a program save before a scheduler's signal ends that program.

Slurm kills all processes of a step when its task ends, and a container ends with its first process.
So there the program must outlive its jobs. Elsewhere no handler is needed: the agents outlive the
program, and stop its job themselves.

The handler only asks the jobs to stop, and the program runs on until they have ended. Waiting in
the handler would starve a trainer that needs the program to finish its step.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from concurrent.futures import Future
from types import FrameType
from typing import Any

from runtime.base.concurrency.futures import is_main_thread
from runtime.processes import spawn
from runtime.worker.children import forks

_SIGNALS = (signal.SIGTERM, *spawn.WARNING_SIGNALS)

_stop_by_job_end: dict[Future[Any], Callable[[signal.Signals], None]] = {}
_received_signals: list[signal.Signals] = []


def install_handler() -> None:
    """Handle those of a scheduler's signals that the program neither handles nor ignores."""
    ends_its_jobs = "SLURM_JOB_ID" in os.environ or os.getpid() == 1
    if not ends_its_jobs or not is_main_thread():
        return
    forks.prepare_children_with(_uninstall_handler)
    for number in _SIGNALS:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, _handle_signal)


def uninstall_handler_if_unused() -> None:
    """Give the signals their default action back if all jobs of this program have ended.

    A handler that stayed would wait for each long native call. It would also keep out those of
    `runtime.init` and of Lightning, which take only a signal that has no handler.
    """
    if not is_main_thread():
        return
    # Copy the keys, since the thread of a job that has ended removes its own.
    job_ends = list(_stop_by_job_end)
    if all(ended.done() for ended in job_ends):
        _restore_default_actions()


def stop_at_signal(ended: Future[Any], stop: Callable[[signal.Signals], None]) -> None:
    """Call `stop` at a signal, until the job has `ended`."""
    install_handler()
    _stop_by_job_end[ended] = stop
    ended.add_done_callback(_exit_after_last_job)
    if _received_signals:
        stop(_received_signals[0])


def _handle_signal(number: int, frame: FrameType | None) -> None:
    if signal.getsignal(number) is not _handle_signal:
        return  # The program has set its own handler since, which calls the one that it has found.
    received = signal.Signals(number)
    # Record the signal before looking for jobs, since the last one may end in between.
    _received_signals.append(received)
    stops = list(_stop_by_job_end.values())
    for stop in stops:
        stop(received)
    if not stops:
        _uninstall_handler()
        signal.raise_signal(number)


def _exit_after_last_job(ended: Future[Any]) -> None:
    del _stop_by_job_end[ended]
    if _received_signals and not _stop_by_job_end:
        # Exit with the signal's code, and do not send it again. The kernel would drop it for a
        # container's first process, and only the main thread could remove our handler.
        os._exit(128 + _received_signals[0])


def _uninstall_handler() -> None:
    """Forget all jobs and signals, and remove the handler, in a process that has no job."""
    _stop_by_job_end.clear()
    _received_signals.clear()
    _restore_default_actions()


def _restore_default_actions() -> None:
    for number in _SIGNALS:
        if signal.getsignal(number) is _handle_signal:
            signal.signal(number, signal.SIG_DFL)
