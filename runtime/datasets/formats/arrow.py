"""Reads Arrow's IPC formats: the stream that `save_to_disk` writes, and the file (Feather 2)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from runtime.datasets.formats import compression, tables
from runtime.datasets.formats.scanning import FileScan, import_package

_FILE_BEGINNING = b"ARROW1"


def scan(current: FileScan) -> Iterator[int]:
    """Convert the file to a copy, and yield the marks of its rows."""
    ipc = import_package("pyarrow.ipc")
    size = current.file.seek(0, os.SEEK_END)
    compression.refuse(current)

    with tables.reporting_damage(current, "it as Arrow (it may be cut off)"):
        if current.read_head().startswith(_FILE_BEGINNING):
            reader = ipc.open_file(current.file)
            batches = map(reader.get_batch, range(reader.num_record_batches))
            checked = _validate(batches)
        else:
            reader = ipc.open_stream(current.file)
            checked = _validate(_read_stream(current, reader, size))
        tables.choose_columns(current, reader.schema.names)
    yield from tables.write_copy(current, tables.read_rows(current, checked))


def _read_stream(current: FileScan, reader: Any, size: int) -> Iterator[Any]:
    """Yield the record batches, and check the stream's end, which pyarrow does not."""
    end_of_batches = current.file.tell()
    for batch in reader:
        end_of_batches = current.file.tell()
        yield batch

    if end_of_batches == size:
        # The format allows this, and a writer that was killed leaves it.
        current.warn("end", "has no end mark, so rows may be missing; was it written to the end?")
    elif current.file.tell() < size:
        raise ValueError("there is more after the end of the stream; keep one stream in each file")


def _validate(batches: Iterator[Any]) -> Iterator[Any]:
    for batch in batches:
        # pyarrow trusts the offsets in a batch, so a damaged one would crash the process.
        batch.validate(full=True)
        yield batch
