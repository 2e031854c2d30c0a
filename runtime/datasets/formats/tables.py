"""Turns the record batches of parquet and Arrow files into rows, and those into a copy."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from runtime.datasets.formats import packing
from runtime.datasets.formats.scanning import (
    Decoder,
    FileScan,
    How,
    import_package,
    is_system_error,
)
from runtime.errors import RuntimeFault

BATCH_BYTES = 2 << 20
"""About this much of a table becomes Python objects at a time, which can take ten times more."""

_PANDAS_INDEX = re.compile(r"__index_level_\d+__")


def choose_columns(scan: FileScan, names: list[str]) -> None:
    """Note the columns to read, given the names of all that the file has."""
    columns = list(dict.fromkeys(scan.how.get("columns") or names))
    for column in columns:
        if column not in names:
            outer = str(column).partition(".")[0]
            advice = f"; of a nested column, take the whole: {outer!r}" if outer in names else ""
            raise scan.error(f"has no column {column!r}, but {names}{advice}")
        if names.count(column) > 1:
            raise scan.error(f"has two columns named {column!r}; choose others with columns=")
    scan.how["columns"] = columns


def hide_uneven_index(hows: Sequence[How]) -> None:
    """Leave out the index that pandas has stored in only some files, as it does after a filter."""
    tables = [how for how in hows if how.get("columns")]
    indexes = [
        {name for name in how["columns"] if _PANDAS_INDEX.fullmatch(str(name))} for how in tables
    ]
    shared = set.intersection(*indexes) if indexes else set()
    for how, index in zip(tables, indexes, strict=True):
        if index != shared:
            how["hidden"] = sorted(index - shared)


@contextmanager
def reporting_damage(scan: FileScan, what: str, row: int | None = None) -> Iterator[None]:
    """Turn the errors of pyarrow into a `DatasetError` that says `what` cannot be read."""
    arrow_error = import_package("pyarrow").ArrowException
    try:
        yield
    except RuntimeFault:
        raise
    except (arrow_error, OSError, ValueError, OverflowError, KeyError) as error:
        if is_system_error(error):
            raise
        raise scan.error(f"cannot read {what}: {str(error).strip():.300}", row) from None


def read_rows(scan: FileScan, batches: Iterator[Any], row: int = 1) -> Iterator[dict[str, Any]]:
    """Yield the rows of record batches, with pyarrow's values. `row` is the first one's number."""
    while True:
        with reporting_damage(scan, "the rows from here on", row):
            batch = next(batches, None)
        if batch is None:
            return

        step = max(1, BATCH_BYTES * len(batch) // max(1, batch.get_total_buffer_size()))
        for start in range(0, len(batch), step):
            part = batch.slice(start, step)
            yield from _convert_batch(scan, part, row)
            row += len(part)


def _convert_batch(scan: FileScan, batch: Any, first_row: int) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = [{} for _ in range(len(batch))]
    for name in scan.how["columns"]:
        if name in scan.how.get("hidden", ()):
            continue
        values = _convert_column(scan, name, batch.column(name), first_row)
        for row, value in zip(rows, values, strict=True):
            row[name] = value
    return rows


def _convert_column(scan: FileScan, name: str, column: Any, first_row: int) -> list[Any]:
    values: list[Any] = []
    try:
        values = column.to_pylist()
    except (import_package("pyarrow").ArrowException, ValueError, OverflowError, KeyError):
        # Go value by value, to mend what can be mended, and else to name the row.
        for index in range(len(column)):
            with reporting_damage(scan, f"the value of {name!r}", first_row + index):
                values.append(_drop_nanoseconds(column[index]))
        doubt = f"{name!r} has nanoseconds, which are cut to microseconds; pandas would keep them"
        scan.warn(f"nanoseconds of {name}", doubt)
    return values


def _drop_nanoseconds(scalar: Any) -> Any:
    """Return a value with its times in microseconds. pyarrow needs pandas for finer ones."""
    pyarrow = import_package("pyarrow")
    kind = scalar.type
    if not scalar.is_valid:
        return None
    if isinstance(scalar, pyarrow.StructScalar):
        return {key: _drop_nanoseconds(value) for key, value in scalar.items()}
    if isinstance(scalar, pyarrow.MapScalar):
        return [tuple(_drop_nanoseconds(entry).values()) for entry in scalar.values]
    if isinstance(scalar, pyarrow.ListScalar):
        return [_drop_nanoseconds(item) for item in scalar.values]
    if isinstance(scalar, pyarrow.DictionaryScalar):
        return _drop_nanoseconds(scalar.value)
    if getattr(kind, "unit", None) != "ns":
        return scalar.as_py()

    if pyarrow.types.is_timestamp(kind):
        coarser = pyarrow.timestamp("us", kind.tz)
    elif pyarrow.types.is_duration(kind):
        coarser = pyarrow.duration("us")
    else:
        coarser = pyarrow.time64("us")
    return pyarrow.scalar(scalar.value // 1000, coarser).as_py()


def write_copy(scan: FileScan, rows: Iterable[dict[str, Any]]) -> Iterator[int]:
    """Write each row to the copy as a record of its own, and yield the marks."""
    return scan.write_copy(_pack_rows(scan, rows))


def _pack_rows(scan: FileScan, rows: Iterable[dict[str, Any]]) -> Iterator[bytes]:
    pack = packing.make_packer()
    for number, row in enumerate(rows, 1):
        try:
            yield pack(row)
        except TypeError as error:
            raise scan.error(f"{error}; choose the other columns with columns=", number) from None


def make_decoder(how: How) -> Decoder:
    """Return the decoder of a record in the copy."""
    hidden = how.get("hidden")
    if not hidden:
        return packing.unpack

    def decode(record: bytes) -> dict[str, Any]:
        return {name: value for name, value in packing.unpack(record).items() if name not in hidden}

    return decode
