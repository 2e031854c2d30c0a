"""Keep a rank of torchrun, srun or mpirun alive until its in-memory checkpoint is written.

The agent writes that step when all ranks have ended. But a container, or a step of Slurm, ends with
the ranks' launcher, and its agents are then killed. So a rank that ends in order declares its
steps final, and waits for the write as it would for a durable save.

A rank that fails does not wait: its launcher ends the other ranks only after its exit. Nor
does a rank that torchrun stops in order to restart it, since the next attempt borrows the step.
Before a restart, a rank does not wait for a durable save either.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from contextlib import suppress
from functools import partial

from runtime.base.concurrency.futures import SafeFuture
from runtime.base.user_program import background_saves, ending, program
from runtime.errors import RuntimeFault
from runtime.processes import proctable
from runtime.worker.identity import Worker

_STOP_SPREAD_S = 5.0
"""How long a stopped rank waits for the others to end. The signal may have reached only this one,
whose exit is then a failure that its launcher has to see.
"""
_MASTER_TIMEOUT_S = 2.0
_POLL_INTERVAL_S = 0.01
_EXIT_CODES_WITHOUT_FAILURE = {None, 0, 130, 143}

_is_stopped_for_restart = SafeFuture[bool]()


def watch_for_restart(worker: Worker, local_pids: dict[str, int]) -> None:
    """Let this rank notice a restart by torchrun. `local_pids` has this host's ranks by name."""
    worker._stop_request.on_request = partial(_note_cause_of_stop, local_pids)
    background_saves.is_restart_due = _is_restart_due


def _is_restart_due() -> bool:
    if threading.main_thread().is_alive():
        return False
    if _is_stopped_for_restart.done() and _is_stopped_for_restart.result():
        return True
    return _has_restart_left() and program.find_exit_code() not in _EXIT_CODES_WITHOUT_FAILURE


def _has_restart_left() -> bool:
    restart_count = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", 0))
    return restart_count < int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", 0))


def _note_cause_of_stop(local_pids: dict[str, int]) -> None:
    """Find out whether torchrun stops this rank because another has failed, to restart both."""
    is_holding = background_saves.write_held_steps is not None
    is_saving = is_holding or bool(background_saves.list_unsaved_steps())
    is_restart = _has_restart_left() and is_saving and _has_other_rank_failed(local_pids)
    _is_stopped_for_restart.settle(is_restart)


def _has_other_rank_failed(local_pids: dict[str, int]) -> bool:
    """Return whether a rank had failed when this one was stopped.

    torchrun stops a host's ranks only after it has seen a failed one exit. The master may hear of
    that exit later, so wait for the exit codes of the ranks whose processes are gone.
    """
    gone_names = {name for name, pid in local_pids.items() if proctable.is_gone(pid)}
    # Imported late, since they import asyncio.
    from runtime.control.membership.messages import ListActors
    from runtime.control.public import ask_sync

    def fetch_exit_codes() -> dict[str, int | None]:
        return {actor.name: actor.code for actor in ask_sync(ListActors(), _MASTER_TIMEOUT_S)}

    deadline = time.monotonic() + _MASTER_TIMEOUT_S
    with suppress(RuntimeFault, TimeoutError):
        codes = fetch_exit_codes()
        while any(codes[name] is None for name in gone_names) and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL_S)
            # Ignore the other ranks from now on, since the stop itself may make them raise.
            later_codes = fetch_exit_codes()
            codes |= {name: later_codes[name] for name in gone_names}
        return not _EXIT_CODES_WITHOUT_FAILURE.issuperset(codes.values())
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
