"""Keep a stopped rank of torchrun, srun or mpirun from exiting while the other ranks still save.

Its exit code is 143, at which those launchers kill the other ranks. But if only this rank is
stopping, it must not wait: the others learn of the stop only by that exit.
"""

from __future__ import annotations

import signal
from contextlib import suppress
from functools import partial

from runtime.base.concurrency.futures import SafeFuture
from runtime.base.user_program import ending, program
from runtime.errors import RuntimeFault
from runtime.worker import signals
from runtime.worker.identity import Worker

_SIGNAL_SPREAD_S = 3.0
"""How long a signal to all processes of a job may take to reach the last rank."""

_are_all_signalled = SafeFuture[bool]()


def end_together(worker: Worker) -> None:
    """Have this rank find out whether a signal reaches all ranks, and wait for them at its end."""
    signals.listeners.append(_meet_signalled_ranks)
    ending.add(ending.Step.REPORT_STOP, partial(wait_for_other_ranks, worker))


def wait_for_other_ranks(worker: Worker) -> None:
    """Wait until all ranks leave the job, if a stop has cut all of them short."""
    request = worker._stop_request
    has_failed = program.find_exit_code() not in (None, 0, 128 + request.cut_short_by)
    if has_failed or not (request.cut_short_by and request.is_watched_by_program):
        return
    with suppress(TimeoutError):
        if request.has_agreed_to_stop or _are_all_signalled.result(_SIGNAL_SPREAD_S):
            _meet_all_ranks("the end of all ranks", worker._spec.options.shutdown_timeout)


def _meet_signalled_ranks(_: signal.Signals) -> None:
    _are_all_signalled.settle(_meet_all_ranks("the signal to stop", _SIGNAL_SPREAD_S))


def _meet_all_ranks(name: str, timeout_s: float) -> bool:
    from runtime.control.public import barrier  # Imported late, since it imports asyncio.

    try:
        barrier(name, "*", timeout_s)
    except RuntimeFault:
        return False
    return True
