"""Expand brace patterns as a shell does: `part-{000..127}.jsonl` and `{en,de}/*.csv`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice

from runtime.errors import DatasetError

_MAX_EXPANDED_PATHS = 1_000_000
_BRACE_GROUP_PATTERN = re.compile(r"\{(?:(\d+)\.\.(\d+)|([^{}]*,[^{}]*))\}")
"""Matches an innermost `{1..9}` or `{a,b}`. Other braces, as in `${HOME}`, are part of the name."""


def expand_braces(pattern: str) -> list[str]:
    """Return the paths that a brace pattern expands to, in the pattern's order."""
    members = list(islice(_expand_brace_groups(pattern), _MAX_EXPANDED_PATHS + 1))
    if len(members) > _MAX_EXPANDED_PATHS:
        raise DatasetError(f"{pattern} names more than {_MAX_EXPANDED_PATHS:,} files", pattern)
    if re.search(r"\{[^}]*\{", pattern):
        # Remove duplicates. Nested groups are expanded from the inside out, which repeats the
        # members of the outer group.
        return list(dict.fromkeys(members))
    return members


def _expand_brace_groups(pattern: str) -> Iterator[str]:
    group = _BRACE_GROUP_PATTERN.search(pattern)
    if group is None:
        yield pattern
        return
    first, last, choices = group.groups()
    for choice in choices.split(",") if choices else _expand_number_range(first, last):
        yield from _expand_brace_groups(pattern[: group.start()] + choice + pattern[group.end() :])


def _expand_number_range(first: str, last: str) -> Iterator[str]:
    """Yield the numbers from `first` to `last`, up or down, as text.

    If either end has a leading zero, all numbers get the same width.
    """
    is_padded = any(len(end) > 1 and end.startswith("0") for end in (first, last))
    width = max(len(first), len(last)) if is_padded else 0
    step = 1 if int(first) <= int(last) else -1
    for number in range(int(first), int(last) + step, step):
        yield str(number).zfill(width)
