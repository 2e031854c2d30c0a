"""The file formats. Each has *marks* between its samples: byte offsets, or for parquet row numbers."""

from __future__ import annotations

import os
from bisect import bisect
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from importlib import import_module
from io import BytesIO
from itertools import accumulate
from typing import IO, Any, NamedTuple

from runtime.datasets import texts
from runtime.errors import ConfigError, DatasetError

_KEPT_BYTES = 512 << 20
_groups: dict[tuple[str, int], Any] = {}
"""Parquet row groups by file id and number, the one that was used last at the end."""
_footer: dict[str, Any] = {}
"""That of the parquet file that was read last, by its id."""
PACKED = (b"\x1f\x8b\x08", b"\x28\xb5\x2f\xfd", b"PK\x03\x04", b"\xfd7zXZ", b"BZh91AY")
"""How gzip, zstd, zip, xz and bzip2 files begin."""


class Format(NamedTuple):
    """`scan(file, path, how)` gives the mark before the first sample and after each, and notes in `how` what it has found
    out. `read(file, mark, mark, how)` gives records, and `decode` makes a new sample of one."""

    scan: Callable[[IO[bytes], str, dict[str, Any]], Iterable[int]]
    read: Callable[[IO[bytes], int, int, dict[str, Any]], list[Any]]
    decode: Callable[[Any], Any]
    options: tuple[str, ...] = ()


def _package(name: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise ConfigError(
            f"this format needs {name.partition('.')[0]}: pip install 'peer-runtime[data]'"
        ) from None


def _scan_parquet(file: IO[bytes], path: str, how: dict[str, Any]) -> range:
    found = _package("pyarrow.parquet").ParquetFile(file)
    if missing := set(how.get("columns") or ()) - set(found.schema_arrow.names):
        raise DatasetError(
            f"{path} has no column {min(missing)!r}, but {found.schema_arrow.names}", path
        )
    groups = [found.metadata.row_group(number) for number in range(found.num_row_groups)]
    how["columns"], how["id"] = how.get("columns") or found.schema_arrow.names, os.urandom(8).hex()
    how["ends"] = list(accumulate(group.num_rows for group in groups))
    return range(found.metadata.num_rows + 1)


def _read_parquet(file: IO[bytes], start: int, end: int, how: dict[str, Any]) -> list[Any]:
    rows, ends = list[Any](), [0, *how["ends"]]
    for group in range(bisect(ends, start) - 1, bisect(ends, end - 1)):
        first = max(start, ends[group])
        table = _row_group(file, how, group, keep=ends[group + 1] - ends[group] > end - start)
        part = table.slice(first - ends[group], end - first)
        # A copy, or the whole group would stay in memory.
        columns = [
            (name, _package("pyarrow").concat_arrays(part[name].chunks))
            for name in part.column_names
            if len(part)
        ]
        rows += [(columns, row) for row in range(len(part))]
    return rows


def _row_group(file: IO[bytes], how: dict[str, Any], group: int, *, keep: bool) -> Any:
    """A row group can only be read as a whole, so those that several shards lie in are kept for a while."""
    if (table := _groups.pop((how["id"], group), None)) is None:
        found = _package("pyarrow.parquet").ParquetFile(
            file, metadata=_footer.get(how["id"]), pre_buffer=False
        )
        _footer.clear()
        _footer[how["id"]] = found.metadata
        table = found.read_row_group(group, how["columns"], use_threads=False)
    if keep:
        size = table.nbytes
        for number, (key, older) in enumerate(reversed(_groups.copy().items())):
            if (size := size + older.nbytes) > _KEPT_BYTES or number > 8:
                _groups.pop(key, None)
        _groups[how["id"], group] = table
    return table


def _from_parquet(record: tuple[list[Any], int]) -> dict[str, Any]:
    return {name: column[record[1]].as_py() for name, column in record[0]}


def _tfrecords(file: IO[bytes], path: str) -> Iterator[bytes]:
    crc32c, row = _package("google_crc32c").value, 0

    def masked(data: bytes) -> bytes:
        crc: int = crc32c(data)
        return (((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF).to_bytes(4, "little")

    while head := file.read(12):
        row += 1
        data = (
            file.read(int.from_bytes(head[:8], "little")) if head[8:] == masked(head[:8]) else None
        )
        if data is None or file.read(4) != masked(data):
            raise DatasetError(
                f"{path}, row {row}: the record is damaged or cut off, or this is no TFRecord file",
                path,
                row,
            )
        yield data


def _scan_tfrecord(file: IO[bytes], path: str, how: dict[str, Any]) -> Iterator[int]:
    yield 0
    for _ in _tfrecords(file, path):
        yield file.tell()


def _read_tfrecord(file: IO[bytes], start: int, end: int, how: dict[str, Any]) -> list[bytes]:
    file.seek(start)
    return list(_tfrecords(BytesIO(file.read(end - start)), "counted from there"))


FORMATS = {
    "parquet": Format(_scan_parquet, _read_parquet, _from_parquet, ("columns",)),
    "csv": Format(
        texts.scan_csv, texts.read_csv, texts.from_csv, ("encoding", "delimiter", "columns")
    ),
    "jsonl": Format(
        partial(texts.scan_lines, as_json=True), texts.read_lines, texts.from_json, ("encoding",)
    ),
    "tfrecord": Format(_scan_tfrecord, _read_tfrecord, bytes),
    "text": Format(texts.scan_lines, texts.read_lines, str, ("encoding",)),
}
