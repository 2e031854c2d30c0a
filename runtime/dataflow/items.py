"""Decides what counts as several items: the rows of a table do, the keys of a mapping do not."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Iterator, Mapping
from typing import Any

from runtime.base.imports import is_arrow_table, is_instance, is_table
from runtime.errors import MisuseError

_SINGLE_ITEM_TYPES = (str, bytes, int, float)
_ROWS_PER_SLICE = 1024
_COLUMNS_TO_ROWS_HINT = "[dict(zip(columns, row)) for row in zip(*columns.values())]"


def check_collection(items: Any) -> None:
    """Refuse an argument that `from_collection` cannot split into items."""
    is_iterable = hasattr(items, "__iter__") or hasattr(items, "__getitem__")
    if isinstance(items, str | bytes) or not is_iterable:
        raise MisuseError(f"from_collection takes a list or another iterable, not {items!r:.60}")
    if not _iterates_over_keys(items):
        iterate_rows(items)  # This raises for a kind of table that cannot be read by rows.
        return
    # Refuse a tokenizer's result and a `BatchedDataDict`. They hold columns, so the user cannot
    # mean to iterate over their keys. Allow a plain dict, whose keys may well be the items.
    if isinstance(items, UserDict) or hasattr(items, "shard_by_batch_size"):
        raise MisuseError(
            f"from_collection would give only the keys of a {type(items).__name__}: "
            f"give its .keys(), .values() or .items(), or its rows as {_COLUMNS_TO_ROWS_HINT}"
        )


def iterate_results(result: Any, producer: str) -> Any:
    """Return the items in what an operator has returned where several are expected.

    Refuse a value that is probably meant as a single item, such as a string or a dict.
    """
    if type(result) is list:
        return result
    if result is None:
        return ()
    is_pair = producer == "join" and isinstance(result, tuple) and result
    if is_pair or isinstance(result, _SINGLE_ITEM_TYPES) or _iterates_over_keys(result):
        raise MisuseError(
            f"{producer} has returned a {type(result).__name__}: "
            "return a list of items, or yield them"
        )
    return iterate_rows(result)


def iterate_rows(items: Any) -> Any:
    """Return the rows of a table as dicts, and any other iterable as it is."""
    if is_instance(items, "pandas", "DataFrame"):
        if not items.columns.is_unique:
            raise MisuseError(f"a DataFrame has a column twice: {list(items.columns)}")
        return _iterate_dataframe_rows(items)
    if is_arrow_table(items):
        return _iterate_arrow_rows(items)
    # Refuse other tables, since they iterate over their columns.
    if is_table(items):
        raise MisuseError(
            f"iterating over a {type(items).__name__} yields its columns: give its rows, or a "
            "pandas DataFrame"
        )
    return items


def _iterate_dataframe_rows(table: Any) -> Iterator[dict[Any, Any]]:
    for start in range(0, len(table), _ROWS_PER_SLICE):
        yield from table.iloc[start : start + _ROWS_PER_SLICE].to_dict("records")


def _iterate_arrow_rows(table: Any) -> Iterator[dict[str, Any]]:
    for start in range(0, len(table), _ROWS_PER_SLICE):
        yield from table.slice(start, _ROWS_PER_SLICE).to_pylist()


def _iterates_over_keys(items: Any) -> bool:
    # A TensorDict is a mapping, but iterates over its rows.
    return isinstance(items, Mapping) and not is_instance(items, "tensordict", "TensorDictBase")
