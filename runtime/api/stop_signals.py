"""Let the jobs of a program save before a scheduler's signal ends that program.

The program must outlive its jobs: Slurm kills all processes of a step when its task ends, and a
container ends with its first process. The handler only asks the jobs to stop, and the program runs
on until they have ended. Waiting in the handler would starve a trainer that needs the program.

A program that checks for a stop gets its signals as a worker does (`worker/signals.py`). It keeps
its workers until it has saved, and ends by itself.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from types import FrameType
from typing import Any

from runtime.base.concurrency.futures import is_main_thread
from runtime.base.concurrency.threads import start_daemon
from runtime.calls import context
from runtime.control.membership.messages import ReportChecking, WaitForStop
from runtime.errors import RuntimeFault
from runtime.processes import spawn
from runtime.worker import signals
from runtime.worker.children import forks
from runtime.worker.node_thread import NodeThread

_SIGNALS = (signal.SIGTERM, *spawn.WARNING_SIGNALS)

_stop_by_job_end: dict[Future[Any], Callable[[signal.Signals], None]] = {}
_received_signals: list[signal.Signals] = []


def install_handler() -> None:
    """Handle those of a scheduler's signals that the program neither handles nor ignores."""
    if not is_main_thread():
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
    if not all(ended.done() for ended in job_ends):
        return
    request = signals.get_watched_request()
    if request is not None and context.get_identity() is None and not request.is_requested:
        request.uninstall()
    _restore_default_actions()


def stop_at_signal(ended: Future[Any], stop: Callable[[signal.Signals], None]) -> None:
    """Call `stop` at a signal, until the job has `ended`."""
    install_handler()
    _stop_by_job_end[ended] = stop
    ended.add_done_callback(_exit_after_last_job)
    if _received_signals:
        stop(_received_signals[0])


def follow_job(node_thread: NodeThread, request: signals.StopRequest) -> None:
    """Have any stop of the program's job set `request`, and leave the program its workers."""
    control = node_thread.node.control

    def wait_for_stop() -> None:
        with suppress(RuntimeFault):  # The job has ended.
            code = node_thread.run(control.ask(WaitForStop()))
            request.record(code - 128 if code > 128 else signal.SIGTERM, tells_listeners=False)

    with suppress(RuntimeFault):
        node_thread.run(control.ask(ReportChecking()))
        start_daemon("runtime-stop", wait_for_stop)


def list_exit_codes() -> list[int]:
    """Return the exit codes of the jobs that this program's signals have stopped."""
    return [128 + number for number in _received_signals]


def _handle_signal(number: int, frame: FrameType | None) -> None:
    if signal.getsignal(number) is not _handle_signal:
        return  # The program has set its own handler since, which calls the one that it has found.
    request = signals.get_watched_request()
    if request is not None:
        request.record(number)
    elif not _stop_jobs(signal.Signals(number)):
        _uninstall_handler()
        signal.raise_signal(number)


def _stop_jobs(received: signal.Signals) -> bool:
    """Stop the jobs that run, and those that the program starts later. Return whether any runs."""
    # Record the signal before looking for jobs, since the last one may end in between.
    _received_signals.append(received)
    stops = list(_stop_by_job_end.values())
    for stop in stops:
        stop(received)
    return bool(stops)


def _exit_after_last_job(ended: Future[Any]) -> None:
    del _stop_by_job_end[ended]
    if _received_signals and not _stop_by_job_end and signals.get_watched_request() is None:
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


signals.listeners.append(_stop_jobs)
signals.recording_handlers.append(_handle_signal)
