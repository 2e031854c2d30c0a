"""Read a list in a dataset class of the user's, whose rows may repeat or share their fields.

Many questions may refer to one document. That document is digested once, before its first read:
it may be large, and a `__getitem__` may edit it, as by adding its tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np

from runtime.datasets.to_files.checksum import digest_input

_MAX_FIELDS = 64
"""A longer row is digested as a whole, since it is a sequence such as a list of tokens."""
_MAX_SHORT_TEXT = 1024
_SCALAR_TYPES = frozenset({int, float, bool, type(None)})


class StoredRows:
    """Reads a list's rows, with a digest in the place of each field that is mutable or large."""

    def __init__(self, rows: list[Any]) -> None:
        # Copy the list, since a `__getitem__` may fill it as a cache.
        self._rows = list.copy(rows)
        # Remember only the shared objects, so that memory does not grow with every row.
        ids = np.sort(np.fromiter(_list_object_ids(self._rows), np.uint64))
        self._shared_ids = set(np.unique(ids[1:][ids[1:] == ids[:-1]]).tolist())
        self._row_summaries: dict[int, Any] = {}
        self._field_digests: dict[int, Any] = {}

    def read(self, numbers: Sequence[int]) -> list[Any]:
        rows = [self._rows[number] for number in numbers]
        return [self._compute_once(self._summarize, row, self._row_summaries) for row in rows]

    def _summarize(self, row: Any) -> Any:
        values = _list_fields(row)
        if not values:
            return _digest(row)
        digests = [self._compute_once(_digest, value, self._field_digests) for value in values]
        return dict(zip(row, digests, strict=True)) if type(row) is dict else digests

    def _compute_once(
        self, compute: Callable[[Any], Any], value: Any, known: dict[int, Any]
    ) -> Any:
        if _is_small_constant(value):
            return value
        if id(value) not in self._shared_ids:
            return compute(value)
        if id(value) not in known:
            # Keep the earlier result if two threads compute one. The later may have seen an edit.
            known.setdefault(id(value), compute(value))
        return known[id(value)]


def _list_object_ids(rows: list[Any]) -> Iterator[int]:
    for row in rows:
        for value in (row, *_list_fields(row)):
            if not _is_small_constant(value):
                yield id(value)


def _list_fields(row: Any) -> Collection[Any]:
    """Return the values in a dict, a tuple, a list or a dataclass, and none for any other row."""
    if type(row) is dict or isinstance(row, tuple | list):
        if len(row) > _MAX_FIELDS:
            return ()
        return row.values() if type(row) is dict else row
    if is_dataclass(row):
        return [getattr(row, field.name, None) for field in fields(row)]
    return ()


def _is_small_constant(value: Any) -> bool:
    return len(value) <= _MAX_SHORT_TEXT if type(value) is str else type(value) in _SCALAR_TYPES


def _digest(value: Any) -> bytes:
    return digest_input(0, value).to_bytes(16)
