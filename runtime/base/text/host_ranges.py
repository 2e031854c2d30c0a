"""Read Slurm's notation for lists of hosts, such as "head,gpu[01-04,07]"."""

from __future__ import annotations

import re

MAX_HOSTS = 16_384
"""A list of more hosts than this is taken for a mistyped range."""
_HOST_RANGE_PATTERN = r"\[([^\]]*)\]"
OUTSIDE_BRACKETS_LOOKAHEAD = r"(?![^\[]*\])"
"""After a separator, this keeps it from matching inside a range or an IPv6 address."""


def split_host_list(text: str) -> list[str]:
    """Split a list at the commas that are not part of a range."""
    return re.split("," + OUTSIDE_BRACKETS_LOOKAHEAD, text)


def expand_range(text: str) -> list[str]:
    """Expand Slurm's ranges: "gpu[01-02,07]" gives gpu01, gpu02 and gpu07. Raise `ValueError`."""
    match = re.search(_HOST_RANGE_PATTERN, text)
    if match is None:
        return [text]
    prefix = text[: match.start()]
    suffixes = expand_range(text[match.end() :])

    names: list[str] = []
    for part in match[1].split(","):
        low, dash, high = part.strip().partition("-")
        if not dash:
            high = low
        if not (low.isdecimal() and high.isdecimal() and int(low) <= int(high)):
            raise ValueError(f"[{match[1]}] is no range")
        if (int(high) - int(low) + 1) * len(suffixes) > MAX_HOSTS:
            raise ValueError(f"[{match[1]}] is more than {MAX_HOSTS} hosts")
        for number in range(int(low), int(high) + 1):
            digits = str(number).zfill(len(low))
            names += [f"{prefix}{digits}{suffix}" for suffix in suffixes]
    return names
