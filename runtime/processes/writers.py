"""Start checkpoint writers (`checkpoint/writer.py`), and find those whose trainer has died."""

from __future__ import annotations

import os
import signal
import socket
import sys

from runtime.processes import proctable, spawn

_WRITER_BOOTSTRAP_SCRIPT = spawn.make_bootstrap_code("runtime.checkpoint.writer")

_BLOCKED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, *spawn.WARNING_SIGNALS)
"""A scheduler sends these to all processes of a job, just when a checkpoint matters most."""


def start_writer(memory: int, path: str, trainer: int) -> tuple[int, socket.socket]:
    """Start a writer that saves the descriptor `memory` to `path`, for the process `trainer`.

    Return the writer's pid, which the caller must reap, and a socket to it. Raise `OSError` if it
    cannot be started.
    """
    own_end, writer_end = socket.socketpair()
    # The writer inherits the signal mask, and so is protected from its first instruction on.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _BLOCKED_SIGNALS)
    try:
        pid = spawn.start(
            [sys.executable, "-c", _WRITER_BOOTSTRAP_SCRIPT, str(memory), path, str(trainer)],
            # A writer sends its log to the trainer, which shows every record as a warning.
            env={name: value for name, value in os.environ.items() if name != "RUNTIME_LOG"},
            streams=spawn.StandardStreams(stdin=writer_end.fileno()),
            pass_fds=[memory],
        )
        return pid, own_end
    except BaseException:
        own_end.close()
        raise
    finally:
        writer_end.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def has_orphaned_writer(path: str) -> bool:
    """Return whether a writer on this host still writes to `path` for a trainer that is gone."""
    for info in proctable.iter_processes():
        # Reading the command line of a process that hangs in the kernel may block. So only session
        # leaders are read, which all writers are.
        if info.session != info.pid:
            continue
        argv = os.fsdecode(proctable.read_command_line(info.pid)).split("\0")
        if len(argv) < 6:
            continue
        _, _, code, _, writer_path, trainer = argv[:6]
        if (
            code == _WRITER_BOOTSTRAP_SCRIPT
            and writer_path == path
            and proctable.is_gone(int(trainer))
        ):
            return True
    return False
