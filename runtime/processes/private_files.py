"""Create and read files that only this user may read or write, such as keys."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from runtime.errors import ConfigError


def check_private(
    info: os.stat_result, path: str, has_right_type: Callable[[int], bool] = stat.S_ISREG
) -> None:
    """Raise `ConfigError` unless `path` has the right type, is ours, and is closed to others."""
    if not has_right_type(info.st_mode):
        raise ConfigError(f"{path} is refused as unsafe: it is not a regular file or folder")
    if info.st_uid != os.getuid():
        raise ConfigError(f"{path} is refused as unsafe: it belongs to user {info.st_uid}, not you")
    if info.st_mode & 0o077:
        mode = stat.S_IMODE(info.st_mode)
        raise ConfigError(
            f"{path} is refused as unsafe: its mode is {mode:04o}, so other users may have read or "
            "written it"
        )


def is_private_file(descriptor: int) -> bool:
    """Return whether a descriptor is a private file, or a file below a private folder."""
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        return False
    path = Path(f"/proc/self/fd/{descriptor}").resolve()
    with suppress(OSError):  # The file may have been removed.
        return any(not each.stat().st_mode & 0o077 for each in (path, *path.parents))
    return False


def read_private_file(path: str, limit: int = -1) -> bytes:
    """Return up to `limit` bytes of a file.

    Raise `ConfigError` if another user may have written or read it, and `OSError`.
    """
    # With O_NONBLOCK, a pipe that another user has put there is refused instead of waited for.
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        check_private(os.fstat(file.fileno()), path)
        return file.read(limit)


def create_private_file(path: str, content: bytes) -> None:
    """Create a file, unless it exists. Of processes that do so at once, on any hosts, one wins.

    Raise `ConfigError` on a file system that ignores modes, and `OSError`.
    """
    draft_path = f"{path}.{os.urandom(8).hex()}"
    descriptor = os.open(draft_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with open(descriptor, "wb") as draft:
            check_private(os.fstat(descriptor), path)
            draft.write(content)
            draft.flush()
            os.fsync(descriptor)  # Until then, other hosts of NFS may see an empty file.
        # Publish the file by a hard link. It then appears whole or not at all, and never replaces
        # one that another process has just created and may already use.
        with suppress(FileExistsError):
            os.link(draft_path, path)
    finally:
        os.unlink(draft_path)
