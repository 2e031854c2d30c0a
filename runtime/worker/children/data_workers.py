"""Keep the worker processes of torch's `DataLoader` alive when SIGTERM reaches all processes.

systemd, Slurm and torchrun signal them together with their rank. If they died, the rank would raise
before it has finished its step and saved. They cannot simply ignore SIGTERM, since the rank ends
them with that signal too, and then waits for them. So each of them looks at who has sent it.
"""

from __future__ import annotations

import functools
import itertools
import logging
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from runtime.base.concurrency.threads import start_daemon
from runtime.base.logs import advisory
from runtime.base.private_names import PYTHON, Feature, find_caller
from runtime.processes import proctable
from runtime.worker.children import forks

log = logging.getLogger(__name__)

_TORCH_MODULE = "torch.utils.data.dataloader"  # A program may import it late, or never.
_PROCESS_NAME = "pt_data_worker"
"""The name that torch gives to the processes of a loader."""
_BLOCKED_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
"""systemd follows its SIGTERM with SIGHUP."""

_SHIELDING = Feature(
    "shielding DataLoader workers from SIGTERM",
    "torch",
    "a signal to all processes can end a rank before it has saved",
)
_UNBLOCKING = Feature("terminate() in datasets", PYTHON, "end their subprocesses with kill()")

_check_numbers = itertools.count(1)
_has_warned = False


def shield_data_workers() -> None:
    """Let the `DataLoader` workers that this process forks from now on obey only its SIGTERM."""
    if hasattr(signal, "sigwaitinfo"):  # macOS lacks it.
        forks.prepare_children_with(_shield_if_data_worker)


def tolerate_deaths() -> None:
    """Keep torch from raising in the main thread when a loader's process dies. Call this at a stop.

    The signal may have killed unshielded workers too. torch's handler for SIGCHLD would then raise
    at any line, as in a save or an exit handler. A wait for the next batch still fails.
    """
    handler = signal.getsignal(signal.SIGCHLD)
    module = getattr(handler, "__module__", None) or ""
    if callable(handler) and module.startswith("torch.utils.data."):
        signal.signal(signal.SIGCHLD, functools.partial(_call_without_raising, handler))


@advisory
def warn_of_unshielded_workers() -> None:
    """Warn once if a `DataLoader` runs whose workers were forked too early, or were not forked."""
    global _has_warned
    # A loader may start after any check for a stop. Look for one only at the checks 1, 2, 4, 8 and
    # so on, since a check must be cheap.
    is_due = next(_check_numbers).bit_count() == 1 and not _has_warned
    if not is_due or _TORCH_MODULE not in sys.modules or os.environ.get("RANK", "0") != "0":
        return
    children = sys.modules["multiprocessing"].active_children()
    if any(_is_unshielded_worker(child.pid) for child in children):
        _has_warned = True
        log.warning(
            "a DataLoader's workers will die if systemd, Slurm or torchrun sends SIGTERM to all "
            "processes, and the training may then fail before it has saved. To prevent that, read "
            "current_worker().should_stop once before a loop of your own, and let the loader "
            'start its workers with multiprocessing_context="fork"'
        )


def _call_without_raising(handler: Callable[..., object], /, *args: Any) -> None:
    with suppress(RuntimeError):
        handler(*args)


def _is_unshielded_worker(pid: int) -> bool:
    process = proctable.read_process(pid)
    is_data_worker = process is not None and process.name == _PROCESS_NAME
    return is_data_worker and proctable.would_handle_signal(pid, pid, signal.SIGTERM)


def _shield_if_data_worker() -> None:
    """Take over SIGTERM in a process that has just been forked, if a `DataLoader` has done that."""
    dataloader = sys.modules.get(_TORCH_MODULE)
    if dataloader is None or not _SHIELDING.finds(dataloader, "_BaseDataLoaderIter"):
        return
    iterator = find_caller(dataloader._BaseDataLoaderIter)
    if iterator is None or not iterator._num_workers:
        return
    if dataloader._utils.worker.get_worker_info() is not None:
        # A dataset has forked this process from one of the loader's, and may want to terminate it.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _BLOCKED_SIGNALS)
        return

    # Block SIGTERM and wait for it on a thread. A signal handler would not work: torch replaces it
    # with its own, and Python does not tell a handler who sent the signal.
    forks.keep_blocked(*_BLOCKED_SIGNALS)
    start_daemon("runtime-sigterm", _exit_at_parents_sigterm, os.getppid())

    # A program that the dataset starts would inherit the signal mask, and outlive `terminate()`.
    # These functions start one without running the hooks of a fork.
    for name in ("posix_spawn", "posix_spawnp"):
        setattr(os, name, functools.partial(_call_unblocked, getattr(os, name)))
    if _UNBLOCKING.finds("subprocess", "_fork_exec"):
        subprocess: Any = sys.modules["subprocess"]
        subprocess._fork_exec = functools.partial(_call_unblocked, subprocess._fork_exec)


def _call_unblocked(start: Callable[..., int], /, *args: Any, **kwargs: Any) -> int:
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, _BLOCKED_SIGNALS)
    try:
        return start(*args, **kwargs)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _exit_at_parents_sigterm(parent_pid: int) -> None:
    """End this process at a SIGTERM from its parent, or at any once the parent is gone."""
    while True:
        sender_pid = signal.sigwaitinfo([signal.SIGTERM]).si_pid
        is_orphan = os.getppid() != parent_pid
        if sender_pid == parent_pid or is_orphan:
            # Exit with 0, as torch's own handler does. With any other code, the parent would raise.
            os._exit(0)
