"""Starts the process that writes a checkpoint (`checkpoint/writer.py`), and finds those whose trainer has died."""

from __future__ import annotations

import os
import signal
import socket
import sys

from runtime.processes import proctable, spawn

_CODE = spawn.make_bootstrap_code("runtime.checkpoint.writer")
_SPARED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, *spawn.WARNING_SIGNALS)
"""A scheduler sends these to all processes of a job, just when a checkpoint matters most."""


def start_writer(memory: int, path: str, trainer: int) -> tuple[int, socket.socket]:
    """Its pid, which the caller must wait for, and the link to it. Raises `OSError`."""
    ours, its = socket.socketpair()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _SPARED)  # which it inherits
    try:
        argv = [sys.executable, "-c", _CODE, str(memory), path, str(trainer)]
        return spawn.start(
            argv, streams=spawn.StandardStreams(its.fileno()), pass_fds=[memory]
        ), ours
    except BaseException:
        ours.close()
        raise
    finally:
        its.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def has_orphaned_writer(path: str) -> bool:
    """Whether a writer on this host still writes to `path` for a trainer that is gone."""
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        # The command line of a process that hangs in the kernel may not be readable, so only likely ones are read.
        info = proctable.read_process(pid)
        words = (
            os.fsdecode(proctable.read_command_line(pid)).split("\0")
            if info and info.session == pid
            else []
        )
        if len(words) > 5:
            _, _, code, _, written, trainer = words[:6]
            if (code, written) == (_CODE, path) and proctable.is_gone(int(trainer)):
                return True
    return False
