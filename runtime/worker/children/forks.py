"""Keep a signal to a process that was just forked from acting as a signal to its parent.

A child inherits its parent's signal handlers, and the descriptor through which Python reports each
signal. Until the child has given those up, a signal to it would stop the parent, and would not end
the child. So the forking thread blocks signals, and the kernel keeps them until the child is ready.
"""

from __future__ import annotations

import functools
import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack

from runtime.worker.watcher.hidden_threads import BLOCKABLE_SIGNALS


class _ForkingThread(threading.local):
    """The state of one thread's fork. Each thread has its own mask, and several may fork."""

    signals_to_unblock: frozenset[int] = frozenset()
    """The signals that are blocked only for the fork, and not by the program."""


_forking_thread = _ForkingThread()
_child_preparations: list[Callable[[], None]] = []


def prepare_children_with(prepare: Callable[[], None]) -> None:
    """Call `prepare` in each process that is forked from now on, before any signal reaches it.

    The function that was added last is called first, so each can put back the handler it found.
    """
    _register_fork_hooks()
    if prepare not in _child_preparations:
        _child_preparations.append(prepare)


@functools.cache
def _register_fork_hooks() -> None:
    os.register_at_fork(
        before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_prepare_child
    )
    # Register the unblocking a second time. If another thread has received a signal during the
    # fork, its handler can raise at the very start of the first hook, which would leave this
    # thread's signals blocked for good.
    os.register_at_fork(after_in_parent=_unblock_signals)


def _block_signals() -> None:
    # Record the signals before blocking them, since each call of `pthread_sigmask` may run a signal
    # handler that raises.
    blocked_by_program = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    _forking_thread.signals_to_unblock |= BLOCKABLE_SIGNALS - blocked_by_program
    signal.pthread_sigmask(signal.SIG_BLOCK, BLOCKABLE_SIGNALS)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _forking_thread.signals_to_unblock)
    _forking_thread.signals_to_unblock = frozenset()


def _prepare_child() -> None:
    # Use an `ExitStack`, so that all steps run even if one raises. It calls them in reverse order,
    # so the signals are unblocked last.
    with ExitStack() as steps:
        steps.callback(_unblock_signals)
        for prepare in _child_preparations:
            steps.callback(prepare)
