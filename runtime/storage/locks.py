"""Lock a checkpoint folder for a commit, without depending on the process that holds the lock.

The lock only orders processes that should not save there at the same time anyway. Saves are right
without it, as they must be on S3. So a holder that is frozen delays a save, but never fails it.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

log = logging.getLogger(__name__)

LOCK_TIMEOUT_S = 5.0
"""How long to wait for the commit of another process, which takes milliseconds unless it hangs."""

_POLL_INTERVAL_S = 0.005
_LOCK_HELD_ERRNOS = {errno.EWOULDBLOCK, errno.EACCES}

_folders_with_lock_timeout: set[str] = set()
"""The folders whose lock this process has waited for in vain, and has not had since."""


@contextmanager
def lock_folder(path: str, timeout_s: float | None = None) -> Iterator[None]:
    """Hold the lock of a folder, or go on without it if another process does not let go.

    The timeout is `LOCK_TIMEOUT_S` by default.
    """
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        _wait_for_lock(fd, path, LOCK_TIMEOUT_S if timeout_s is None else timeout_s)
        yield
    finally:
        # Unlock explicitly. Closing is not enough if a child that was forked meanwhile shares the
        # lock.
        with suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_UN)
        os.close(fd)


def try_lock(fd: int, operation: int = fcntl.LOCK_EX) -> bool | None:
    """Take a lock. Return False if another has it, and None if the file system has no locks."""
    try:
        fcntl.flock(fd, operation | fcntl.LOCK_NB)
    except OSError as error:
        return False if error.errno in _LOCK_HELD_ERRNOS else None
    return True


def _wait_for_lock(fd: int, path: str, timeout_s: float) -> None:
    """Take the lock of a folder, or give up after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while try_lock(fd) is False:
        # Do not wait again after a timeout on this folder, so that a holder that hangs delays only
        # one save.
        if path in _folders_with_lock_timeout:
            return
        if time.monotonic() >= deadline:
            log.warning(
                "%s: going on without the folder's lock, which has been taken for %g s; "
                "its holder may be stopped, or on a host that is lost",
                path,
                timeout_s,
            )
            _folders_with_lock_timeout.add(path)
            return
        time.sleep(_POLL_INTERVAL_S)
    _folders_with_lock_timeout.discard(path)
