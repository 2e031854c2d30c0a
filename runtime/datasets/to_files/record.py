"""Define the record of a map's progress, and where it stands. `output.py` explains both."""

from __future__ import annotations

import msgspec

HEAD = "part-0.jsonl"
RECORD_FOLDER = ".progress"
RECORD_FORMAT = 3
FIRST_RECORD = "start"
"""The name of the record while there is no part."""


class ProgressRecord(msgspec.Struct):
    """The progress of a map, as it is stored. Older formats lack the fields with defaults."""

    format: int
    position: int
    owed: list[int]
    checksum: tuple[int, int]
    fingerprint: str | None = None
    head: str | None = None
    """The name of the head's copy, or "" before the first row. A folder of format 1 gets none."""
    head_runs: list[tuple[int, int]] = []
    """If the inputs are a map's output, the positions of that output's head, as (start, count)."""
    probes: dict[int, dict[str, int]] = {}
    """If the inputs are a dataset class of the user's, the digests of `probes.py`."""
