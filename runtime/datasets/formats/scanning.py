"""Provide what the scans of all formats share: the open file, its copy and its errors."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from typing import IO, Any

from runtime.errors import ConfigError, DatasetError

Decoding = dict[str, Any]
"""The JSON data needed to decode one file: the options of `register` and the notes of its scan."""

Decoder = Callable[[bytes], Any]

_PROBLEMS_BY_MAGIC_BYTES = {
    b"version https://git-lfs": "is only a pointer: run `git lfs pull`",
    b"PK\x03\x04": "is a zip archive or a workbook: unpack it, or save it as csv",
    b"\x04\x22\x4d\x18": "is compressed with lz4: unpack it, or use gzip or zstd",
}
_TABLE_FORMATS_BY_MAGIC_BYTES = {b"PAR1\x15": "parquet", b"ARROW1\0\0": "arrow"}


class FileScan:
    """The state of one scan of a data file: the open file and its converted copy."""

    def __init__(
        self, file: IO[bytes], path: str, decoding: Decoding, create_copy: Callable[[], IO[bytes]]
    ) -> None:
        self.file = file
        self.path = path
        self.decoding = decoding
        self._create_copy = create_copy
        self._copy: IO[bytes] | None = None

    def read_head(self, size: int = 32) -> bytes:
        """Return the file's first bytes, and go back to its beginning."""
        self.file.seek(0)
        head = self.file.read(size)
        self.file.seek(0)
        return head

    def refuse_other_content(self, format: str) -> None:
        """Raise `DatasetError` if the file is really a Git LFS pointer, an archive or another
        format.
        """
        head = self.read_head()
        for beginning, problem in _PROBLEMS_BY_MAGIC_BYTES.items():
            if head.startswith(beginning):
                raise DatasetError(f"{self.path} {problem}", self.path)
        for beginning, actual in _TABLE_FORMATS_BY_MAGIC_BYTES.items():
            if head.startswith(beginning) and actual != format:
                raise self.make_error(f"is not {format}, but {actual}: register it as {actual!r}")

    def has_ending(self, ending: str) -> bool:
        """Return whether the name has this ending, such as ".tsv", also before that of a codec."""
        name, last = os.path.splitext(self.path.lower())
        is_unpacked = self.file is self._copy
        return last == ending or (is_unpacked and name.endswith(ending))

    def write_copy(self, records: Iterable[bytes]) -> Iterator[int]:
        """Append records to the file's converted copy, and yield their boundaries' offsets."""
        copy = self.open_copy()
        mark = copy.seek(0, os.SEEK_END)
        yield mark
        for record in records:
            copy.write(record)
            mark += len(record)
            yield mark

    def open_copy(self) -> IO[bytes]:
        """Return the file that takes the converted samples. It is created at the first call."""
        if self._copy is None:
            self._copy = self._create_copy()
        return self._copy

    def make_error(self, problem: str, row: int | None = None) -> DatasetError:
        """Return an error that names the file and the row."""
        place = self.path if row is None else f"{self.path}, row {row}"
        return DatasetError(f"{place}: {problem}", self.path, row)


def is_system_error(error: Exception) -> bool:
    """Tell a failure of the disk from the `OSError` that some libraries raise for damaged data."""
    return isinstance(error, OSError) and error.errno is not None


def import_package(name: str) -> Any:
    """Import an optional package, or say how to install it."""
    try:
        return import_module(name)
    except ImportError:
        package = name.partition(".")[0]
        raise ConfigError(f"this file needs {package}: pip install 'peer-runtime[data]'") from None
