"""See through the caches of a shared file system, which hide for a while what other hosts write.

The rule has two halves. A name is believed to be missing only after its folder has been read anew.
And a name that is known to exist is waited for.

So the committing rank waits for the others' parts, and they wait for its manifest. Local disks are
never waited for, so hosts that share no folder get their error at once.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from ctypes import c_long

from runtime.base import syscalls, waits
from runtime.base.wait_records import OpenWait

CACHE_LIMIT_S = 70.0
"""How long a cache may be out of date. Linux's NFS client allows itself 60 s."""

_POLL_INTERVAL_S = 0.25
_TYPES_WITHOUT_CACHES = (
    0,  # no file system at all, as for an address on S3
    0xEF53,  # ext4
    0x58465342,  # XFS
    0x9123683E,  # Btrfs
    0x2FC12FC1,  # ZFS
    0x01021994,  # tmpfs
    0x794C7630,  # overlayfs
)
"""The types, as statfs(2) gives them, of file systems whose caches are never out of date."""


def refresh(path: str) -> str:
    """Make this host forget that it has found `path` missing. Return the path."""
    parent = os.path.dirname(path)
    if parent != path and not os.path.lexists(path):
        # Open and read the parent folder, to refresh its cache. NFS asks its server when a folder
        # is opened, and some FUSE mounts only when it is read.
        with suppress(OSError), os.scandir(refresh(parent)) as entries:
            next(entries, None)
    return path


def wait_until_visible(folder: str, look: Callable[[], object], hidden: type[Exception]) -> None:
    """Repeat `look` while it raises `hidden`, as long as the caches of `folder` may be to blame.

    This never raises `hidden`. On a local disk and on S3, it does not even look.
    """
    deadline = time.monotonic() + CACHE_LIMIT_S
    while _has_caches(folder) and time.monotonic() < deadline:
        with suppress(hidden):
            look()
            return
        with waits.Wait(lambda: [OpenWait("other", f"the cache of {folder} to expire")]):
            time.sleep(_POLL_INTERVAL_S)


def _has_caches(folder: str) -> bool:
    status = (c_long * 32)()  # This has room for a `struct statfs`, which begins with the type.
    with suppress(OSError):
        syscalls.call_libc("statfs", os.fsencode(folder), status)
    return status[0] not in _TYPES_WITHOUT_CACHES
