"""Name the files in which each agent stores its part of a job's history.

They lie in the folder `history` of the job's log folder, and are named after the agent's process.
So hosts may share the log folder, and a job is not mixed up with an earlier one that had its id.
Nothing is locked. The events, the curves and the shares of time have one file each, whose size is
bounded.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import quote

from runtime.processes import disks

_MIN_INTERVAL_S = 2.0
_MAX_INTERVAL_S = 60.0
_INTERVAL_PER_AGE = 0.01


class HistoryFiles(NamedTuple):
    """The paths of one agent's files."""

    events: str
    curves: str
    times: str


def name_agent(machine: str, process: tuple[int, int]) -> str:
    """Return the name under which an agent stores its files. See `JobHost` for the arguments."""
    pid, start_time = process
    return f"{machine}-{pid}-{start_time}"


def locate_history_files(log_folder: str, agent: str) -> HistoryFiles:
    """Return the files of the agent to which `name_agent` has given the name `agent`."""
    stem = os.path.join(log_folder, "history", quote(agent, safe=""))
    return HistoryFiles(
        events=f"{stem}.events.jsonl",
        curves=f"{stem}.curves.msgpack",
        times=f"{stem}.times.msgpack",
    )


def choose_store_interval(age_s: float) -> float:
    """Return the seconds between two versions of the curves or the times, in a job of this age."""
    # Store less often as the job grows older, since less of a file is new each time.
    return min(max(age_s * _INTERVAL_PER_AGE, _MIN_INTERVAL_S), _MAX_INTERVAL_S)


def make_history_folder(path: str) -> None:
    """Make the folder of the history file `path`, but not a log folder that has been removed."""
    with suppress(FileExistsError):
        os.mkdir(os.path.dirname(path))


def read_file(path: str) -> bytes | None:
    """Return the content of a history file, or None if there is none. Raise `OSError`."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except FileNotFoundError:
        return None


def replace_file(path: str, content: bytes) -> None:
    """Replace a history file, so that no reader sees a part of it. Raise `OSError`."""
    make_history_folder(path)
    disks.replace_file(path, content)
