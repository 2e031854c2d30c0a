"""Define `Store`, the interface of a folder whose files appear whole or not at all.

A file is written in two steps: it is *staged*, where no reader sees it, and then *published* under
its name. `folder.py` implements this on a file system, and `s3.py` on S3.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import IO, Any, NamedTuple, Protocol

from runtime.base.concurrency.serial import map_on_threads

ABANDONED_S = 3600.0
"""The age at which an unfinished file of another host or rank counts as a leftover."""

WRITE_BYTES = 8 << 20
"""The size of one write: large enough for a disk, and small enough to start writing at once."""

_MAX_WRITE_ATTEMPTS = 5
_MAX_CONCURRENT_SMALL_READS = 16


class StoreAddress(NamedTuple):
    """The location of a store, as plain data that can be sent to another process."""

    path: str
    """The absolute path of a folder, or "s3://bucket/prefix"."""
    region: str = ""
    """The region of the bucket, for S3 only."""
    endpoint_url: str = ""
    """The URL of the server, for S3 only."""
    timeout_s: int = 60
    """The timeout of one request, for S3 only."""
    lease_path: str = ""
    """The file with this host's lease (`processes/lease.py`), or "" outside of a job."""
    upload_args: str = ""
    """Further arguments of each upload, as in the section `[storage]`, for S3 only."""
    is_known_to_exist: bool = False
    """Whether the server is known to exist, so that its silence is an outage, for S3 only."""
    connections: int = 32
    """How many requests of a transfer run at once, for S3 only."""


class StagedFile(NamedTuple):
    """A file that is written but has no name yet. Only its store understands `handle`."""

    handle: Any
    size: int


class Stat(NamedTuple):
    """The size of a file in bytes, and the time of its last change in seconds since 1970."""

    size: int
    modified_s: float


class Store(Protocol):
    """One folder of whole files. Every call blocks, and raises `OSError` if the storage fails.

    A call that replaces or removes a file first waits until this host holds its lease, so that a
    host which has been dropped from its job cannot damage the files of its successor. The host may
    freeze just after that check. So where the storage can, the change is made on the condition that
    the file is as it was before the check. If it is not, the lease is checked once more.
    """

    path: str
    is_file_system: bool
    """True for a local or mounted file system, and False for an object store."""
    concurrent_reads: int
    """How many large reads should run at once."""

    def open_subfolder(self, name: str) -> Store:
        """Return the store of a folder in this one. The folder need not exist."""

    def exists(self) -> bool:
        """Return whether the folder exists."""

    def create(self) -> None:
        """Create the folder and its parents, durably."""

    def list_files(self) -> list[str]:
        """Return the sorted names of the folder's files. A missing folder has none."""

    def list_files_recursively(self, prefix: str) -> list[str]:
        """Return the sorted paths of the files at any depth that begin with `prefix`."""

    def list_folders(self) -> list[str]:
        """Return the sorted names of the folders in this one."""

    def stat(self, name: str) -> Stat:
        """Return the size of a file and the time of its last change."""

    def read_stamp(self, name: str) -> tuple[int | str, ...]:
        """Return a file's size, followed by values that change whenever it is written."""

    def open(self, name: str, ahead: int) -> IO[bytes]:
        """Open a file for reading. A request to an object store asks for at least `ahead` bytes."""

    def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        """Read up to `size` bytes of a file from byte `start` on. None reads to the end."""

    def open_range(
        self, name: str, start: int, size: int
    ) -> AbstractContextManager[Callable[[memoryview], int]]:
        """Yield a function that fills a buffer with the next bytes, and returns their number.

        That is less than the buffer's size only at the end of the file. The caller reads on
        one thread, never beyond the range, and only from a file that nobody replaces meanwhile.
        """

    def stage(
        self, name: str, parts: Iterable[bytes | memoryview], size_hint: int = 0
    ) -> AbstractContextManager[StagedFile]:
        """Write a file that nobody sees yet. It is removed after the block unless it is published.

        `size_hint` is about the size of all `parts`, which S3 must know if they come one by one.
        Parts are not copied, so they must not change until the block ends. The `bytes` that an
        iterator yields count as new memory, so fewer of them are held at once than of its views.
        """

    def publish(
        self,
        staged: StagedFile,
        name: str,
        *,
        replace: bool = True,
        confirm: Callable[[], object] | None = None,
    ) -> None:
        """Give a staged file its name, durably.

        Without `replace`, raise `FileExistsError` if the name is taken. `confirm` is the caller's
        own check beside that of the lease, and raises if the file must not be published any more.
        """

    def remove(self, name: str) -> None:
        """Remove a file, if it exists."""

    def remove_all(self) -> None:
        """Remove the folder with its files. Of a symbolic link, remove only the link."""

    def sync(self) -> None:
        """Make earlier removals durable."""

    def lock(self) -> AbstractContextManager[None]:
        """Lock the folder against other processes, if this kind of store has locks.

        Callers must be correct without the lock.
        """

    def sweep(self, is_own: Callable[[str], bool]) -> object:
        """Remove the files that dead writers have staged.

        A store that cannot tell whether a writer is dead removes the files for which `is_own` is
        true. These must be names that only the caller writes.
        """


def put(
    store: Store, name: str, parts: Iterable[bytes | memoryview], *, replace: bool = True
) -> None:
    """Write and publish a file. If S3 reports a conflict, write a sequence of parts again."""
    # Use no closure, which would keep the parts alive through the traceback of a failed write.
    write = partial(_stage_and_publish, store, name, parts, replace)
    if isinstance(parts, Sequence):
        repeat_after_conflict(write)
    else:
        write()


def _stage_and_publish(
    store: Store, name: str, parts: Iterable[bytes | memoryview], replace: bool
) -> None:
    with store.stage(name, parts) as staged:
        store.publish(staged, name, replace=replace)


def repeat_after_conflict[T](write: Callable[[], T]) -> T:
    """Call `write`, which stages and publishes a file, and call it again after a conflict on S3.

    Amazon asks that a multipart upload begin anew after `409 ConditionalRequestConflict`.
    """
    for _ in range(_MAX_WRITE_ATTEMPTS - 1):
        with suppress(BlockingIOError):
            return write()
    return write()


def map_small_reads[T](store: Store, read: Callable[[Any], T], items: Iterable[Any]) -> Iterator[T]:
    """Call `read`, which reads a few bytes from `store`, for each item."""
    # Use threads only for S3. Starting a thread takes longer than reading a small file, but less
    # time than a request to S3.
    if store.is_file_system:
        return map(read, items)
    threads = min(_MAX_CONCURRENT_SMALL_READS, store.concurrent_reads)
    return map_on_threads(read, items, threads, may_abandon=True)


def is_old(modified_s: float, now_s: float) -> bool:
    """Return whether an unfinished file is old enough to count as abandoned.

    Both times must come from the store, since clocks differ.
    """
    return now_s - modified_s > ABANDONED_S
