"""Simulate one host's dataset cache at a small scale, and count what it reads, writes and keeps.

The real code runs on real files. A GB is 25 KB, and the clock advances as entries are written.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from runtime.datasets import samples
from runtime.datasets.cache import fetching, folders, parquet_size, parts, scans
from runtime.datasets.files import storage
from runtime.datasets.formats import parquet

GB = 25_000
LIMIT_GB = 50

_WRITTEN_BYTES_PER_S = 0.4 * GB
_TOUCH_S = 0.001
"""How long a touch takes. Among equal times, the entries' random names would decide who goes."""
_SCALED_CONSTANTS = [
    (fetching, "_MAX_OPEN_FILES", 32),
    (folders, "_BYTES_BETWEEN_SPACE_CHECKS", 2 * GB),
    (folders, "_DISK_BLOCK_BYTES", 1),
    (parquet, "_MAX_BATCH_ROWS", 25),
    (parquet, "_READ_BYTES", 4000),
    (parquet_size, "_TRIAL_ROWS", 1),
    (parts, "_HEAD_AND_TAIL_BYTES", 16),
    (samples, "_MAX_PRECACHED_BYTES", 2 * GB),
    (samples, "_MIN_PRECACHED_BLOCK_BYTES", GB // 128),
    (scans, "_MAX_SMALL_DATASET_BYTES", GB // 4),
    (scans, "_MIN_PARQUET_BLOCK_ROWS", 1),
]


class _CountingFile(io.BytesIO):
    """A dataset's file that notes which of its bytes are read. Parquet footers do not count."""

    def __init__(self, content: bytes) -> None:
        super().__init__(content)
        self.is_read = bytearray(len(content))

    def read(self, size: int | None = -1) -> bytes:
        return self._note(super().read(size))

    read1 = read

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def readline(self, size: int | None = -1) -> bytes:
        return self._note(super().readline(size))

    def _note(self, data: bytes) -> bytes:
        if not data.endswith(b"PAR1"):
            end = self.tell()
            self.is_read[end - len(data) : end] = b"\1" * len(data)
        return data


class SimulatedHost:
    """A host whose cache is in `folder`. Making one changes this process for good."""

    def __init__(self, folder: Path, now: float) -> None:
        self.now = now
        self.read_bytes = 0
        self.written_bytes = 0
        self.peak_bytes = 0
        self._folder = folder
        self._note_disk_use()

        os.environ["RUNTIME_DATASET_CACHE_DIR"] = str(folder)
        self._scale_sizes()
        self._replace_clock()
        self._count_reads()
        self._count_writes()

    def _scale_sizes(self) -> None:
        for module, name, value in _SCALED_CONSTANTS:
            assert hasattr(module, name), f"{module.__name__} has no {name}"
            setattr(module, name, value)

        get_folder = folders._get_folder

        def get_small_folder(path: str, limit: int, *rest: Any, **named: Any) -> Any:
            return get_folder(path, LIMIT_GB * GB, *rest, **named)

        folders._get_folder = get_small_folder
        # The first check of the space comes at a random point, which would make runs differ.
        folders.secrets.randbelow = lambda bound: bound // 2

    def _replace_clock(self) -> None:
        utime = os.utime

        def touch(path: str, times: tuple[float, float] | None = None) -> None:
            self.now += _TOUCH_S
            utime(path, times or (self.now, self.now))

        os.utime = touch
        folders.time = samples.time = SimpleNamespace(
            CLOCK_REALTIME=0, clock_gettime=lambda clock: self.now, monotonic=lambda: self.now
        )

    def _count_reads(self) -> None:
        read_dataset_file = fetching.LoadedEntry._read_dataset_file

        @contextmanager
        def open_file(path: str, size: int, ahead: int = 0) -> Iterator[_CountingFile]:
            file = _CountingFile(Path(path).read_bytes())
            yield file
            self.read_bytes += file.is_read.count(1)

        def read_sample(entry: fetching.LoadedEntry, size: int, offset: int) -> bytes:
            self.read_bytes += size
            return read_dataset_file(entry, size, offset)

        storage.open_file = open_file
        fetching.LoadedEntry._read_dataset_file = read_sample

    def _count_writes(self) -> None:
        replace = os.replace

        def finish_entry(unfinished: str, path: str) -> None:
            replace(unfinished, path)
            if path.endswith(".entry"):
                size = os.path.getsize(path)
                self.written_bytes += size
                self.now += size / _WRITTEN_BYTES_PER_S
                self._note_disk_use()
            os.utime(path)

        os.replace = finish_entry

    def _note_disk_use(self) -> None:
        entry_bytes = sum(path.stat().st_size for path in self._folder.glob("*.entry"))
        self.peak_bytes = max(self.peak_bytes, entry_bytes + _measure_deleted_open_files())


def _measure_deleted_open_files() -> int:
    """Return the space that evicted entries still take since this process has them open."""
    bytes_by_inode = {}
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if path.endswith(".entry (deleted)"):
                status = os.fstat(int(descriptor))
                bytes_by_inode[status.st_ino] = status.st_size
    return sum(bytes_by_inode.values())
