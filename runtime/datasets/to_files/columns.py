"""Find the kinds of values in the columns of rows, as far as they decide the types of a reader.

`datasets` takes the columns' types from the first file. It then infers the types of each other file
anew, and casts them. `head.py` chooses the rows of the first file so that this changes no value.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime
from itertools import chain
from typing import Any

import msgspec

_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d([ T]\d\d(:\d\d){0,2}(Z|[+-]\d\d(:?\d\d)?)?)?")
"""The form of the strings that pyarrow reads as timestamps, if their numbers are valid."""
_MAX_NESTED_FIELDS = 100
"""Further keys of a dict are data, such as tokens. `datasets` keeps such a dict as JSON."""

# These kinds of values matter to a reader, although Python has no types for them.
_TIME = "timestamp"
_LONG_INT = "integer that a float cannot hold"
_OTHER_KEYS = "dict that is empty, or has other keys than those before it"
_LOSSY_CASTS: dict[type | str, type] = {_TIME: str, _LONG_INT: float}
"""A cast to text rewrites a timestamp, and a cast to float refuses a long integer."""

_Path = tuple[str | None, ...]
"""The keys that lead from a row to a column. None stands for the items of a list."""
Kinds = set[tuple[_Path, type | str]]

_decode_rows = msgspec.json.Decoder().decode_lines


class ColumnTypes:
    """The kinds of values that were seen in lines of JSON."""

    def __init__(self) -> None:
        self.seen = Kinds()
        self._keys = defaultdict[_Path, set[str | None]](set)

    def find_kinds(self, lines: bytes) -> Kinds:
        """Return the kinds of values in these rows. That is quick for many rows at once."""
        return set(self._walk((), _decode_rows(lines)))

    def add(self, lines: bytes) -> None:
        for path, kind in self.find_kinds(lines):
            self.seen.add((path, kind))
            if path:
                self._keys[path[:-1]].add(path[-1])

    def _walk(self, path: _Path, column: list[Any]) -> Iterator[tuple[_Path, type | str]]:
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
            elif kind is int and max(map(abs, values)) > 2**53:
                # Readers take an integer beyond int64 for a float.
                fits_int64 = min(values) >= -(2**63) and max(values) < 2**63
                yield path, _LONG_INT if fits_int64 else float
            elif kind is list:
                yield from self._walk((*path, None), list(chain.from_iterable(values)))
            elif kind is dict:
                yield from self._walk_dicts(path, values)
            yield path, kind

    def _walk_dicts(self, path: _Path, dicts: list[Any]) -> Iterator[tuple[_Path, type | str]]:
        columns = defaultdict[str, list[Any]](list)
        for each in dicts:
            for key, value in each.items():
                columns[key].append(value)
        known_keys = self._keys.get(path, set())
        if path:
            first_keys = known_keys or dicts[0].keys()
            if not first_keys or any(each.keys() != first_keys for each in dicts):
                yield path, _OTHER_KEYS
        has_room = not path or len(known_keys) < _MAX_NESTED_FIELDS
        for key, column in columns.items():
            if has_room or key in known_keys:
                yield from self._walk((*path, key), column)


def find_lossy_casts(kinds: Kinds) -> Kinds:
    """Return the column types to which `datasets` would cast these kinds wrongly."""
    return {(path, _LOSSY_CASTS[kind]) for path, kind in kinds if kind in _LOSSY_CASTS}


def _is_valid_time(text: str) -> bool:
    try:
        datetime.fromisoformat(text)
    except ValueError:
        return False
    return True
