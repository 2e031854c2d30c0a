"""Expand brace patterns as a shell does: `part-{000..127}.jsonl` and `{en,de}/*.csv`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice

from runtime.errors import DatasetError

_MAX_MEMBERS = 1_000_000
_BRACE_GROUP_PATTERN = re.compile(r"\{(?:(\d+)\.\.(\d+)|([^{}]*,[^{}]*))\}")
"""An innermost group. Other braces, as in `${HOME}`, are part of the name."""


def expand_braces(pattern: str) -> list[str]:
    """Return the members of a pattern in the order in which it names them."""
    members = list(islice(_expand(pattern), _MAX_MEMBERS + 1))
    if len(members) > _MAX_MEMBERS:
        raise DatasetError(f"{pattern} names more than {_MAX_MEMBERS:,} files", pattern)
    if re.search(r"\{[^}]*\{", pattern):
        # Nested groups are expanded from within, which gives the outer one's members repeatedly.
        return list(dict.fromkeys(members))
    return members


def _expand(pattern: str) -> Iterator[str]:
    group = _BRACE_GROUP_PATTERN.search(pattern)
    if group is None:
        yield pattern
        return
    first, last, choices = group.groups()
    for choice in choices.split(",") if choices else _count_range(first, last):
        yield from _expand(pattern[: group.start()] + choice + pattern[group.end() :])


def _count_range(first: str, last: str) -> Iterator[str]:
    """Count up or down. If either end has a leading zero, all numbers get the same width."""
    is_padded = any(len(end) > 1 and end.startswith("0") for end in (first, last))
    width = max(len(first), len(last)) if is_padded else 0
    step = 1 if int(first) <= int(last) else -1
    for number in range(int(first), int(last) + step, step):
        yield str(number).zfill(width)
