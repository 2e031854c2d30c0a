"""Give a test process a /dev/shm of its own, and find what its tests leave there.

A file in the machine's /dev/shm does not say who made it. So where the process may not mount, as
without root, nothing there is blamed on a test.
"""

import contextlib
import ctypes
import os
from collections.abc import Collection
from pathlib import Path

from tests.support.processes import all_pids

_SHM = Path("/dev/shm")

# These come from linux/sched.h and linux/mount.h.
_CLONE_NEWNS = 0x20000
_MS_REC = 0x4000
_MS_SLAVE = 0x80000

_is_private = False


def make_private() -> None:
    """Mount an empty /dev/shm for this thread and for all that it starts, if that is allowed."""
    global _is_private
    libc = ctypes.CDLL(None)
    if libc.unshare(_CLONE_NEWNS) != 0:
        return
    # Without this, the next mount would hide the machine's /dev/shm from all other programs too.
    if libc.mount(None, b"/", None, _MS_REC | _MS_SLAVE, None) != 0:
        return
    _is_private = libc.mount(b"shm", bytes(_SHM), b"tmpfs", 0, b"mode=1777") == 0


def is_private() -> bool:
    return _is_private


def list_names() -> frozenset[str]:
    """Return the names of the files that this process and its descendants have in /dev/shm."""
    names = os.listdir(_SHM) if _is_private else ()
    # Leave out the files of conda's OpenMP, since any process that is killed leaves one.
    return frozenset(name for name in names if not name.startswith("__KMP_REGISTERED_LIB_"))


def find_orphans(*, since: Collection[str]) -> set[str]:
    """Return the names that are new, and that no living process maps or holds open."""
    files = {}
    for name in list_names() - set(since):
        with contextlib.suppress(OSError):
            files[name] = _identify(_SHM / name)
    used = _find_files_in_use() if files else set()
    return {name for name, file in files.items() if file not in used}


def _identify(path: Path | str) -> tuple[int, int]:
    """Return a file's device and inode. A semaphore is mapped under another name than it has."""
    status = os.stat(path)
    return status.st_dev, status.st_ino


def _find_files_in_use() -> set[tuple[int, int]]:
    used = set()
    for pid in all_pids():
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/maps").read_text(errors="replace").splitlines():
                if f" {_SHM}/" in line:
                    _, _, _, device, inode, _ = line.split(maxsplit=5)
                    major, minor = (int(number, 16) for number in device.split(":"))
                    used.add((os.makedev(major, minor), int(inode)))
        with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
            for descriptor in descriptors:
                with contextlib.suppress(OSError):
                    if os.readlink(descriptor.path).startswith(f"{_SHM}/"):
                        used.add(_identify(descriptor.path))
    return used
