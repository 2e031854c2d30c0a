"""Let each thread write its own stack at a signal, which works while another holds the GIL."""

from __future__ import annotations

import faulthandler
import os
import signal
from contextlib import suppress

from runtime.status.watcher_protocol import STACK_SIGNAL


class StackSignalHandler:
    """The handler of `STACK_SIGNAL`, and the file to which it writes."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._fd: int | None = None

    def install(self) -> None:
        """Install the handler, unless the program uses the signal. This may raise `OSError`."""
        if signal.getsignal(STACK_SIGNAL) not in (signal.SIG_DFL, signal.SIG_IGN):
            return
        self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        # Ignore the signal first. faulthandler restores this setting when its handler is removed,
        # as at Python's exit, so a late signal cannot kill the process.
        with suppress(ValueError):  # Only the main thread may set this.
            signal.signal(STACK_SIGNAL, signal.SIG_IGN)
        # Dump only the signalled thread. With `all_threads`, faulthandler would read the frames of
        # running threads, which can crash the process (cpython#116008).
        faulthandler.register(STACK_SIGNAL, self._fd, all_threads=False)

    def abandon(self) -> None:
        """Remove the handler from this process, and leave its descriptor alone."""
        if self._fd is not None:
            self._fd = None
            faulthandler.unregister(STACK_SIGNAL)

    def uninstall(self) -> None:
        """Remove the handler from this process, and close its file."""
        fd = self._fd
        if fd is not None:
            self.abandon()
            os.close(fd)
