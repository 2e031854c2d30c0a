"""Format counts, sizes, durations and lists of workers briefly, for screens and messages."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable

MIB = 2**20
GIB = 2**30
_ROLE_AND_RANK_PATTERN = re.compile(r"(.+)-(0|[1-9][0-9]{0,8})", re.DOTALL)


def format_count(count: int, noun: str) -> str:
    """Return a number with its noun, such as "1 rank" or "3 ranks"."""
    if count == 1:
        return f"1 {noun}"
    return f"{count} {noun}s"


def format_size(size: int) -> str:
    """Format a number of bytes, such as "512 MiB" or "1.5 GiB"."""
    if size < GIB:
        return f"{size // MIB} MiB"
    return f"{size / GIB:.1f} GiB"


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units, such as "12 s", "3 min 5 s" or "4 d 3 h"."""
    minutes, whole_seconds = divmod(max(0, int(seconds)), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} min"
    if minutes:
        return f"{minutes} min {whole_seconds} s"
    return f"{whole_seconds} s"


def fold_names(names: Iterable[str], max_ranges: int | None = None) -> str:
    """Fold the names of workers into a text such as "reward-1, trainer-[0-4,6-15]".

    At most `max_ranges` ranges of ranks are shown. The other workers are counted: "... and 7 more".
    """
    ranks_by_role: dict[str, list[int]] = defaultdict(list)
    other_names = []
    unique_names = set(names)
    for name in unique_names:
        match = _ROLE_AND_RANK_PATTERN.fullmatch(name)
        if match:
            ranks_by_role[match[1]].append(int(match[2]))
        else:
            other_names.append(name)

    free_places = len(unique_names) if max_ranges is None else max_ranges
    parts = []
    shown_count = 0
    for role, ranks in sorted(ranks_by_role.items()):
        ranges = _find_ranges(ranks)[:free_places]
        if ranges:
            parts.append(f"{role}-{_format_ranges(ranges)}")
        free_places -= len(ranges)
        shown_count += sum(map(len, ranges))
    shown_other_names = sorted(other_names)[:free_places]
    shown_count += len(shown_other_names)

    text = ", ".join(parts + shown_other_names)
    if shown_count < len(unique_names):
        return f"{text} and {len(unique_names) - shown_count} more"
    return text


def _find_ranges(numbers: list[int]) -> list[range]:
    """Return the runs of consecutive numbers, in ascending order."""
    ranges: list[range] = []
    for number in sorted(numbers):
        if ranges and ranges[-1].stop == number:
            ranges[-1] = range(ranges[-1].start, number + 1)
        else:
            ranges.append(range(number, number + 1))
    return ranges


def _format_ranges(ranges: list[range]) -> str:
    """Format ranges as "[0-4,6]". A single number gets no brackets."""
    if len(ranges) == 1 and len(ranges[0]) == 1:
        return str(ranges[0].start)
    texts = []
    for numbers in ranges:
        if len(numbers) == 1:
            texts.append(str(numbers.start))
        else:
            texts.append(f"{numbers.start}-{numbers[-1]}")
    return f"[{','.join(texts)}]"
