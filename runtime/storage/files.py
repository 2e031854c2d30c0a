"""Make the system calls that change a folder, in one small class so that tests can make any fail.

Nothing here decides anything; `folder.py` does.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from ctypes import c_int64
from pathlib import Path

from runtime.base import syscalls

_SYNC_FILE_RANGE_WAIT_BEFORE = 1
_SYNC_FILE_RANGE_WRITE = 2
_WRITEBACK_UNSUPPORTED_ERRNOS = {
    errno.EINVAL,
    errno.ENOSYS,
    errno.ENOTSUP,
    errno.EPERM,
    errno.ESPIPE,
}
"""The errors of file systems and sandboxes that have no `sync_file_range`."""
_DIRECTORY_SYNC_UNSUPPORTED_ERRNOS = {errno.EINVAL, errno.ENOTSUP}
"""The errors of file systems that cannot sync a directory."""


class FileSystem:
    """The system calls of a `FolderStore`. All raise `OSError`, and release the GIL."""

    def create(self, path: str) -> int:
        """Create a file and return its descriptor. Raise `FileExistsError` if it exists."""
        return os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC, 0o666)

    def pwrite(self, fd: int, data: bytes | memoryview, offset: int) -> int:
        """Write at `offset`, and return the number of bytes written, which may be fewer."""
        return os.pwrite(fd, data, offset)

    def start_writeback(self, fd: int, offset: int, size: int) -> None:
        """Ask the kernel to begin writing a range to the disk. Only `fsync` makes it durable."""
        # Ignore errors: a file system may not support this call, and fsync will still report an
        # error of the disk.
        with suppress(OSError):
            syscalls.call_libc(
                "sync_file_range", fd, c_int64(offset), c_int64(size), _SYNC_FILE_RANGE_WRITE
            )

    def wait_for_writeback(self, fd: int, offset: int, size: int) -> None:
        """Wait until the kernel has written a range for which `start_writeback` was called."""
        try:
            syscalls.call_libc(
                "sync_file_range", fd, c_int64(offset), c_int64(size), _SYNC_FILE_RANGE_WAIT_BEFORE
            )
        except OSError as error:
            # Raise any real error now. The kernel reports an error of the disk only once, so the
            # later fsync would succeed.
            if error.errno not in _WRITEBACK_UNSUPPORTED_ERRNOS:
                raise

    def fsync(self, fd: int) -> None:
        os.fsync(fd)

    def rename(self, source: str, target: str) -> None:
        try:
            os.rename(source, target)
        except OSError as error:
            if error.errno in (errno.ENOSYS, errno.ENOTSUP):
                error.strerror = (
                    "this mount cannot rename files; if it is a bucket, write 's3://bucket/prefix' "
                    "in place of the folder"
                )
            raise

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def sync_directory(self, path: str) -> None:
        """Make the names in `path` durable."""
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        except OSError as error:
            if error.errno not in _DIRECTORY_SYNC_UNSUPPORTED_ERRNOS:
                raise
        finally:
            os.close(fd)

    def read(self, path: str) -> bytes:
        return Path(path).read_bytes()
