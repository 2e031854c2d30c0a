"""Read Arrow's IPC formats: the stream that `save_to_disk` writes, and the file (Feather 2)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from runtime.datasets.formats import compression, tables
from runtime.datasets.formats.scanning import FileScan, import_package

_FILE_MAGIC_BYTES = b"ARROW1"


def scan(file_scan: FileScan) -> Iterator[int]:
    """Copy the rows of an Arrow file into the cache, and yield their byte offsets in the copy."""
    ipc = import_package("pyarrow.ipc")
    size = file_scan.file.seek(0, os.SEEK_END)
    compression.refuse_compressed_table(file_scan)

    with tables.report_damage(file_scan, "it as Arrow (it may be cut off)"):
        if file_scan.read_head().startswith(_FILE_MAGIC_BYTES):
            reader = ipc.open_file(file_scan.file)
            batches = map(reader.get_batch, range(reader.num_record_batches))
            checked = _validate(batches)
        else:
            reader = ipc.open_stream(file_scan.file)
            checked = _validate(_read_stream(file_scan, reader, size))
        tables.choose_columns(file_scan, reader.schema)
    rows = tables.read_rows(file_scan, checked)
    yield from file_scan.write_copy(tables.pack_rows(file_scan.path, rows))


def _read_stream(file_scan: FileScan, reader: Any, size: int) -> Iterator[Any]:
    """Yield the record batches, and refuse a second stream, which pyarrow would ignore."""
    yield from reader
    if file_scan.file.tell() < size:
        raise ValueError("there is more after the end of the stream; keep one stream in each file")


def _validate(batches: Iterator[Any]) -> Iterator[Any]:
    for batch in batches:
        # pyarrow trusts the offsets in a batch, so a damaged one would crash the process.
        batch.validate(full=True)
        yield batch
