"""Files that appear whole or not at all: the `Store` interface, and `FolderStore` for a local or mounted file system.

A file is written under a temporary name beside its place, synced, renamed, and the folder synced, so that whatever dies
there is the old file or the new one. A writer holds a lock (flock) on its temporary file, which tells it from a dead
writer's. Locks may not reach other hosts, so the name says which host writes, and other hosts go by the file's age.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from stat import S_ISREG
from typing import Any, NamedTuple, Protocol, TypeVar

from runtime.base.serial import map_on_threads
from runtime.processes import lease
from runtime.storage.files import FileSystem
from runtime.storage.locks import lock_folder, try_lock

log = logging.getLogger(__name__)

ABANDONED_S = 3600.0
"""What another host or rank has not touched for so long is a leftover."""

TEMPORARY = re.compile(r"\..+\.[0-9a-f]{12}\.tmp")
_CREATE_ATTEMPTS = 8
_SMALL_READS_AT_ONCE = 16

T = TypeVar("T")

WRITE_BYTES = 8 << 20
"""Bytes handed on at a time: large enough for a disk, small enough to start writing at once."""


class StoreAddress(NamedTuple):
    """Where a store is, as plain data.

    `path` is absolute, or "s3://bucket/prefix", for which the next three fields are.
    `lease_path` is the lease of this host (`processes/lease.py`), or "" outside of a job."""

    path: str
    region: str = ""
    endpoint_url: str = ""
    timeout_s: int = 60
    lease_path: str = ""


class StagedFile(NamedTuple):
    """Bytes that are ready to get their name. `handle` is the store's own."""

    handle: Any
    size: int


class Stat(NamedTuple):
    """Size in bytes; `modified_s` in seconds since 1970."""

    size: int
    modified_s: float


class Store(Protocol):
    """One folder of whole files. Every call blocks, and raises `OSError` for what the storage says.

    What replaces or removes a file first waits until this host is certain to be part of its job.
    """

    path: str

    def open_subfolder(self, name: str) -> Store: ...

    def exists(self) -> bool: ...

    def create(self) -> None: ...

    def list_files(self) -> list[str]:
        """Its files, sorted; none where there is no such folder."""

    def list_files_recursively(self, prefix: str) -> list[str]:
        """The files at any depth whose path begins so."""

    def list_folders(self) -> list[str]: ...

    def stat(self, name: str) -> Stat: ...

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes: ...

    def read_into(self, name: str, start: int, into: memoryview) -> int:
        """Fill `into` from byte `start` on. Return the count, which is less only at the end."""

    def stage(
        self, name: str, parts: Iterable[bytes | memoryview], size_hint: int = 0
    ) -> AbstractContextManager[StagedFile]:
        """Write bytes that nobody sees yet. They are gone at the end unless they were published.

        `size_hint` is about the size of all `parts`, which S3 must know if they come one by one.
        """

    def publish(self, staged: StagedFile, name: str, *, replace: bool = True) -> None:
        """Give them their name, durably. Without `replace`, a name that is taken is a `FileExistsError`."""

    def remove(self, name: str) -> None:
        """A file that is not there is removed already."""

    def remove_all(self) -> None: ...

    def sync(self) -> None:
        """Make removals durable."""

    def lock(self) -> AbstractContextManager[None]:
        """Keeps other processes out, where the store can. Ranks and hosts must be right without it."""

    def sweep(self, is_own: Callable[[str], bool]) -> object:
        """Remove what dead writers have staged. A store that cannot tell the dead removes that of names which nobody but
        the caller writes."""


def put(
    store: Store, name: str, parts: Iterable[bytes | memoryview], *, replace: bool = True
) -> None:
    """Write and publish a file."""
    with store.stage(name, parts) as staged:
        store.publish(staged, name, replace=replace)


def map_small_reads(store: Store, read: Callable[[Any], T], items: Iterable[Any]) -> Iterator[T]:
    """Call `read`, which reads a few bytes from `store`, for each item."""
    # Starting a thread takes longer than reading a small file, but not than a request to S3.
    if isinstance(store, FolderStore):
        return map(read, items)
    return map_on_threads(read, items, _SMALL_READS_AT_ONCE)


def is_old(modified_s: float, now_s: float) -> bool:
    """Tell whether a file is a leftover. Both times must be the store's, since clocks differ."""
    return now_s - modified_s > ABANDONED_S


class FolderStore:
    """See `Store`. `path` is absolute."""

    def __init__(
        self, path: str | os.PathLike[str], files: FileSystem | None = None, lease_path: str = ""
    ) -> None:
        self.path = os.fspath(path)
        self._lease_path = lease_path
        self._files = files or FileSystem()

    def list_files(self) -> list[str]:
        """Every file in the folder but our temporary ones; empty when there is no such folder."""
        try:
            with os.scandir(self.path) as entries:
                files = [entry.name for entry in entries if entry.is_file()]
        except FileNotFoundError:
            return []
        return sorted(name for name in files if not TEMPORARY.fullmatch(name))

    def list_files_recursively(self, prefix: str) -> list[str]:
        paths = (
            os.path.join(path, name)
            for path, _, names in os.walk(self.path)
            for name in names
            if not TEMPORARY.fullmatch(name)
        )
        return sorted(
            name for path in paths if (name := os.path.relpath(path, self.path)).startswith(prefix)
        )

    def list_folders(self) -> list[str]:
        with suppress(FileNotFoundError), os.scandir(self.path) as entries:
            return sorted(entry.name for entry in entries if entry.is_dir())
        return []

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        if not start and size is None:
            return self._files.read(self._at(name))
        with open(self._at(name), "rb") as file:
            left = max(0, os.fstat(file.fileno()).st_size - file.seek(start))
            return file.read(left if size is None else min(size, left))

    def read_into(self, name: str, start: int, into: memoryview) -> int:
        with open(self._at(name), "rb") as file:
            file.seek(start)
            return file.readinto(into)

    def stat(self, name: str) -> Stat:
        with suppress(NotADirectoryError):
            if S_ISREG((found := os.stat(self._at(name))).st_mode):
                return Stat(found.st_size, found.st_mtime)
        raise FileNotFoundError(errno.ENOENT, "no such file", self._at(name))

    def open_subfolder(self, name: str) -> FolderStore:
        """A folder in this one."""
        return FolderStore(self._at(name), self._files, self._lease_path)

    def exists(self) -> bool:
        return os.path.isdir(self.path)

    def create(self) -> None:
        """Make the folder, and those above it, durably."""
        missing = []
        path = self.path
        while not os.path.isdir(path):
            missing.append(path)
            path = os.path.dirname(path)
        for path in reversed(missing):
            os.makedirs(path, exist_ok=True)
            self._files.sync_directory(os.path.dirname(path))

    @contextmanager
    def stage(
        self, name: str, parts: Iterable[bytes | memoryview], size_hint: int = 0
    ) -> Iterator[StagedFile]:
        """Write `parts` durably under a temporary name; gone at the end unless it was published."""
        fd, path = self._create_temporary(name)
        try:
            yield StagedFile(path, self._write(fd, parts))
        finally:
            try:
                self._files.unlink(path)
            except OSError:
                # Published (its name is another now), or beyond our power: then a later sweep takes it.
                pass
            finally:
                os.close(fd)

    def publish(self, staged: StagedFile, name: str, *, replace: bool = True) -> None:
        lease.wait_until_held(self._lease_path)
        if replace:
            self._files.rename(staged.handle, self._at(name))
        else:
            os.link(staged.handle, self._at(name))
        self.sync()

    def remove_all(self) -> None:
        with suppress(FileNotFoundError):
            for name in os.listdir(self.path):
                self.remove(name)
            os.rmdir(self.path)

    def remove(self, name: str) -> None:
        """Remove a file; one that is not there is removed already."""
        lease.wait_until_held(self._lease_path)
        try:
            self._files.unlink(self._at(name))
        except FileNotFoundError:
            pass

    def sync(self) -> None:
        self._files.sync_directory(self.path)

    def lock(self) -> AbstractContextManager[None]:
        return lock_folder(self.path)

    def sweep(self, is_own: object = None) -> list[str]:
        """Remove what dead writers left under temporary names; the names removed."""
        # The folder's last change tells the time by the clock that has stamped its files.
        now_s = os.stat(self.path).st_mtime
        return [
            name
            for name in os.listdir(self.path)
            if TEMPORARY.fullmatch(name) and self._remove_if_abandoned(self._at(name), now_s)
        ]

    def _at(self, name: str) -> str:
        return os.path.join(self.path, name)

    def _create_temporary(self, name: str) -> tuple[int, str]:
        for _ in range(_CREATE_ATTEMPTS):
            path = self._at(f".{name}.{compute_host_mark()}{secrets.token_hex(3)}.tmp")
            fd = self._files.create(path)
            # Until the lock is ours a sweeper may take the file for abandoned: then it has no name now.
            if try_lock(fd) is not False and os.fstat(fd).st_nlink > 0:
                return fd, path
            os.close(fd)
        raise OSError(errno.EAGAIN, "temporary files are swept away as they are made", self.path)

    def _write(self, fd: int, parts: Iterable[bytes | memoryview]) -> int:
        offset = 0
        flushed = 0
        for part in parts:
            left = memoryview(part)
            while left:
                written = self._files.pwrite(fd, left[:WRITE_BYTES], offset)
                offset += written
                left = left[written:]
                # The disk works while the rest is copied, and leaves little for fsync to wait for.
                if offset - flushed >= WRITE_BYTES:
                    self._files.start_writeback(fd, flushed, offset - flushed)
                    flushed = offset
        self._files.fsync(fd)
        return offset

    def _remove_if_abandoned(self, path: str, now_s: float) -> bool:
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError:
            return False  # finished in the meantime, or not ours to open
        try:
            is_free = try_lock(fd)
            if is_free is False:
                return False
            # Another host's lock may not be seen here, so only its age tells that it is left over.
            is_of_this_host = path.split(".")[-2].startswith(compute_host_mark())
            has_dead_writer = is_free and is_of_this_host
            if not has_dead_writer and not is_old(os.fstat(fd).st_mtime, now_s):
                return False
            self._files.unlink(path)
            return True
        except FileNotFoundError:
            return False  # its writer published it while we looked
        except OSError as error:
            log.warning("cannot remove the leftover %s: %s", path, error)
            return False
        finally:
            os.close(fd)


def compute_host_mark() -> str:
    """The first six digits in the names of this host's temporary files."""
    return hashlib.sha256(os.fsencode(os.uname().nodename)).hexdigest()[:6]
