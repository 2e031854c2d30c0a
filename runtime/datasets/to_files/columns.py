"""Notice the rows that show a new column, or a new type in a column.

`datasets` and pyarrow take the columns' types from the first file, and `load_dataset("json")` reads
no description beside the data. So `output.py` puts these rows into the first file.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime
from itertools import chain
from typing import Any

_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d([ T]\d\d(:\d\d){0,2}(Z|[+-]\d\d(:?\d\d)?)?)?")
"""The form of the strings that pyarrow reads as timestamps, if their numbers are valid."""
_INT64_LIMIT = 2**63
_MAX_EXACT_FLOAT = 1e5
"""In a larger float, the error of the parser of `datasets` may reach the tenth decimal."""
_MAX_NESTED_FIELDS = 100
"""Further keys of a dict are data, such as tokens. `datasets` keeps such a dict as JSON."""

# These kinds of values matter to a reader, although Python has no types for them.
_TIME = "timestamp"
_LONG_FLOAT = "float that ten decimals cannot hold"
_OTHER_KEYS = "dict that is empty, or has other keys than those before it"
_FURTHER_KEYS = "dict with keys beyond the limit"
_TYPES_OF_KINDS: dict[type | str, type] = {
    int: float,
    _LONG_FLOAT: float,
    _TIME: str,
    _OTHER_KEYS: dict,
}
"""The type with which Arrow can read a kind of value in one column."""

_Path = tuple[str | None, ...]
"""The keys that lead from a row to a column. None stands for the items of a list."""
_Kind = type | str


class ColumnTypes:
    """The kinds of values that were seen in rows, which were decoded from JSON."""

    def __init__(self) -> None:
        self._kinds = defaultdict[_Path, set[_Kind]](set)
        self._keys = defaultdict[_Path, set[str | None]](set)

    def has_seen(self, rows: list[Any]) -> bool:
        """Return whether these rows show nothing new. That is quick for many rows at once."""
        return all(kind in self._kinds.get(path, ()) for path, kind in self._find_kinds((), rows))

    def add(self, row: Any) -> None:
        for path, kind in list(self._find_kinds((), [row])):
            self._kinds[path].add(kind)
            if path:
                self._keys[path[:-1]].add(path[-1])

    def would_round_floats(self) -> bool:
        """Return whether dicts with differing keys would make `datasets` change a float."""
        kinds = set[_Kind]().union(*self._kinds.values())
        return _OTHER_KEYS in kinds and _LONG_FLOAT in kinds

    def find_untyped_column(self) -> str | None:
        """Return the name of a column for whose values Arrow has no type, if there is one."""
        for path, kinds in self._kinds.items():
            types = {_TYPES_OF_KINDS.get(kind, kind) for kind in kinds} - {type(None)}
            if len(types) > 1:
                return "".join("[]" if key is None else f".{key}" for key in path)[1:]
        return None

    def _find_kinds(self, path: _Path, column: list[Any]) -> Iterator[tuple[_Path, _Kind]]:
        """Yield the kinds of a column's values, and of the columns within those."""
        types = dict.fromkeys(map(type, column))
        for kind in types:
            values: list[Any] = column
            if len(types) > 1:
                values = [each for each in column if type(each) is kind]
            if kind is str:
                times = list(filter(_is_valid_time, filter(_TIMESTAMP.fullmatch, values)))
                if times:
                    yield path, _TIME
                if len(times) == len(values):
                    continue
            elif kind in (int, float) and _has_long_float(values):
                yield path, _LONG_FLOAT
            elif kind is list:
                yield from self._find_kinds((*path, None), list(chain.from_iterable(values)))
            elif kind is dict:
                yield from self._find_kinds_in_dicts(path, values)
            yield path, kind

    def _find_kinds_in_dicts(self, path: _Path, dicts: list[Any]) -> Iterator[tuple[_Path, _Kind]]:
        columns = defaultdict[str, list[Any]](list)
        for each in dicts:
            for key, value in each.items():
                columns[key].append(value)
        known_keys = self._keys.get(path, set())
        if path:
            first_keys = known_keys or dicts[0].keys()
            if not first_keys or any(each.keys() != first_keys for each in dicts):
                yield path, _OTHER_KEYS
        is_full = bool(path) and len(known_keys) >= _MAX_NESTED_FIELDS
        for key, column in columns.items():
            if is_full and key not in known_keys:
                yield path, _FURTHER_KEYS
            else:
                yield from self._find_kinds((*path, key), column)


def _has_long_float(numbers: list[Any]) -> bool:
    """Return whether `datasets` may change one of these numbers, which have one type."""
    if type(numbers[0]) is int:
        # Readers take an integer beyond int64 for a float.
        return bool(min(numbers) < -_INT64_LIMIT or max(numbers) >= _INT64_LIMIT)
    return any(round(each, 10) != each or abs(each) > _MAX_EXACT_FLOAT for each in numbers)


def _is_valid_time(text: str) -> bool:
    try:
        datetime.fromisoformat(text)
    except ValueError:
        return False
    return True
