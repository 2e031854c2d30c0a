"""Keep a rank of torchrun, srun or mpirun alive until its in-memory checkpoint is written.

The agent writes that step when all ranks have ended. But a container, or a step of Slurm, ends with
the ranks' launcher, and its agents are then killed. So a rank that ends in order declares its
steps final, and waits for the write as it would for a durable save.

A rank that fails does not wait: its launcher ends the other ranks only after its exit. Nor
does a rank that torchrun stops in order to restart it, since the next attempt borrows the step.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import suppress

from runtime.base.concurrency.futures import SafeFuture
from runtime.base.user_program import background_saves, ending, program
from runtime.errors import RuntimeFault
from runtime.worker.identity import Worker

_STOP_SPREAD_S = 5.0
"""How long a stopped rank waits for the others to end. The signal may have reached only this one,
whose exit is then a failure that its launcher has to see.
"""
_MASTER_TIMEOUT_S = 2.0
_EXIT_REPORT_DELAY_S = 0.5
_EXIT_CODES_WITHOUT_FAILURE = {None, 0, 130, 143}

_is_stopped_for_restart = SafeFuture[bool]()


def note_cause_of_stop() -> None:
    """Find out whether torchrun stops this rank because another has failed, to restart both."""
    restart_count = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", 0))
    has_restart_left = restart_count < int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", 0))
    is_holding = background_saves.write_held_steps is not None
    _is_stopped_for_restart.settle(has_restart_left and is_holding and _has_other_rank_failed())


def _has_other_rank_failed() -> bool:
    # Imported late, since they import asyncio.
    from runtime.control.membership.messages import ListActors
    from runtime.control.public import ask_sync

    def list_exit_codes() -> set[int | None]:
        return {actor.code for actor in ask_sync(ListActors(), _MASTER_TIMEOUT_S)}

    with suppress(RuntimeFault, TimeoutError):
        if list_exit_codes() - _EXIT_CODES_WITHOUT_FAILURE:
            return True
        # Ask again, since torchrun may have been quicker than the agent. Count only a kill now,
        # since the stop itself may have made other ranks raise by this time.
        time.sleep(_EXIT_REPORT_DELAY_S)
        return 128 + signal.SIGKILL in list_exit_codes()
    return False


def release_held_steps() -> None:
    """Declare this rank's steps final, without waiting for their write."""
    if background_saves.write_held_steps is not None:
        background_saves.write_held_steps(None)


def wait_for_held_steps(worker: Worker) -> None:
    """Wait for the write at the exit of this rank. If the write fails, exit with 1."""
    if background_saves.write_held_steps is None:
        return
    wait_s = _choose_wait_for_other_ranks(worker)
    if wait_s is None:
        return
    worker._stop_request.redirect_to(lambda: None)  # Ignore stop requests: the rank is ending.
    loss = background_saves.write_held_steps(wait_s)
    if loss:
        ending.fail(loss)


def _choose_wait_for_other_ranks(worker: Worker) -> float | None:
    """Return how many seconds this rank gives the others to end, or None for no wait at all."""
    exit_code = program.find_exit_code()
    if exit_code == 0:
        return worker._spec.options.drain_timeout
    # Python sets `sys.last_value` when an exception has ended the program.
    if worker._stop_request.is_requested and not hasattr(sys, "last_value"):
        with suppress(TimeoutError):
            if _is_stopped_for_restart.result(_MASTER_TIMEOUT_S):
                return None
        return _STOP_SPREAD_S
    if exit_code is None:
        # Wait as after a success, although the exit code is unknown, as in `sys.exit(main())`. That
        # delays the end of a failed job, whereas leaving could cut the last step off.
        return worker._spec.options.drain_timeout
    return None
