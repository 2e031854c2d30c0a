"""End a worker through the C library's `exit`, so that C libraries finish their files.

Under plain Python, `exit` comes after the interpreter has been taken apart. Here the interpreter
and its daemon threads are still there, as is every process group that the program has not
destroyed. A handler may crash or hang on them, and neither must change how the worker has ended.

Taking the interpreter apart would write to nearly every page that the worker shares with its
zygote, which takes seconds for eight workers with torch. So would the C handlers that torch has
registered in the zygote (0.4 s of CPU time and 65 MB for each worker), and `exit` stops before
them. The worker keeps the GIL meanwhile. Whoever reaps it removes the file that LLVM's OpenMP has
kept for it in `/dev/shm` (`spawn.py`).

Every worker imports this module before anything else, so it must stay light.
"""

from __future__ import annotations

import os
import signal
from typing import NoReturn

_TIMEOUT_S = 10.0
_ALARM_REPEAT_INTERVAL_S = 0.1
_CRASH_SIGNALS = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGILL, signal.SIGFPE)


def leave_out_existing_handlers() -> None:
    """Make `exit` run only the handlers that are registered from now on, in this process and in
    its forks. The zygote calls this after it has preloaded modules.

    What these have registered belongs to all workers together: the first worker to end would
    remove a library's temporary file under the others. And torch's handlers would copy 65 MB of
    shared pages in each worker, only to free them.
    """
    import ctypes

    libc = ctypes.CDLL(None)
    # Flush C's streams now, or each forked worker would write its own copy of the buffered output.
    libc.fflush(None)
    if not hasattr(libc, "on_exit"):  # Only glibc has it.
        return
    # Register `_exit` as a handler, so that the older handlers never run: the last one registered
    # runs first. `on_exit` passes it the exit code. `fflush` runs just before it.
    libc.on_exit(libc._exit, None)
    libc["__cxa_atexit"](libc.fflush, None, None)


def run_and_exit(code: int, timeout: float = _TIMEOUT_S) -> NoReturn:
    """Run the exit handlers of C libraries and flush C's streams. Then exit with `code`, even if
    a handler crashes or takes longer than `timeout` seconds.
    """
    import ctypes

    # A call through `PyDLL` keeps the GIL. So daemon threads stop at their next line of Python,
    # as they do under plain Python, and call no library that has shut down.
    libc = ctypes.PyDLL(None)

    # Install this as a C signal handler, since one of Python's `signal` module would run only after
    # `exit` has returned. It runs at once on the thread that has the GIL. Any other thread that
    # crashes blocks here for good, waiting for the GIL.
    def give_up(number: int) -> None:
        problem = f"crashed with {signal.Signals(number).name}"
        if number == signal.SIGALRM:
            problem = f"did not end within {timeout:g} s"
        try:
            os.write(2, f"runtime: the exit handler of a C library {problem}; leaving\n".encode())
        finally:
            os._exit(code)

    signal_handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(give_up)
    for number in (*_CRASH_SIGNALS, signal.SIGALRM):
        libc.signal(number, signal_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    # The alarm is repeated, in case the kernel gives it to another thread.
    signal.setitimer(signal.ITIMER_REAL, timeout, _ALARM_REPEAT_INTERVAL_S)
    libc.exit(code)
    raise AssertionError("`exit` has returned")
