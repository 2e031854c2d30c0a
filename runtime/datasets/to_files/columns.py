"""Notice the rows that show a new column, or a new type in a column.

`datasets` and pyarrow take the columns' types from the first file, and `load_dataset("json")` reads
no description beside the data. So `output.py` puts these rows into the first file.
"""

from __future__ import annotations

import re
from collections import defaultdict
from datetime import datetime
from typing import Any

_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d([ T]\d\d(:\d\d){0,2}(Z|[+-]\d\d(:?\d\d)?)?)?")
"""The form of the strings that pyarrow reads as timestamps, if their numbers are valid."""
_INT64_LIMIT = 2**63
_MAX_NESTED_FIELDS = 100
"""Further keys of a dict are data, such as tokens. `datasets` keeps such a dict as JSON."""


class ColumnTypes:
    """The types that were seen in one column, or in whole rows, and within their values."""

    def __init__(self, max_fields: float = _MAX_NESTED_FIELDS) -> None:
        self._max_fields = max_fields
        self._types: set[type | str] = set()
        self._fields = defaultdict[str | None, ColumnTypes](ColumnTypes)
        """The fields of dicts by their keys, and under None the items of lists."""

    def add(self, value: Any) -> bool:
        """Enter a value that was decoded from JSON. Return whether it has shown something new."""
        kind: type | str = type(value)
        is_new = False
        if kind is str and _TIMESTAMP.fullmatch(value) and _is_valid_time(value):
            kind = "timestamp"
        elif kind is int and not -_INT64_LIMIT <= value < _INT64_LIMIT:
            kind = float
        elif kind is list:
            # Look at only one number of each type, since a list may have thousands of tokens.
            examples = dict(zip(map(type, value), value, strict=True))
            is_numeric = examples.keys().isdisjoint((str, list, dict))
            for item in examples.values() if is_numeric else value:
                is_new |= self._fields[None].add(item)
        elif kind is dict:
            has_room = len(self._fields) < self._max_fields
            for key, item in value.items():
                if has_room or key in self._fields:
                    is_new |= self._fields[key].add(item)
                else:
                    kind = "dict with further keys"
        if kind in self._types:
            return is_new
        self._types.add(kind)
        return True


def _is_valid_time(text: str) -> bool:
    try:
        datetime.fromisoformat(text)
    except ValueError:
        return False
    return True
