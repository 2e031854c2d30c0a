"""The history of a soak: what the job's processes did, and when.

Each process appends to a file of its own. The time is that of the monotonic clock, which all test
hosts share, and which a fault never moves.
"""

import json
import os
import socket
import time
from collections import Counter, defaultdict
from pathlib import Path
from types import SimpleNamespace

import psutil

FOLDER_VARIABLE = "RUNTIME_SOAK_FOLDER"


def get_folder():
    """Return the folder that a soak's processes share."""
    return Path(os.environ[FOLDER_VARIABLE])


def record(kind, **facts):
    """Add a record of this worker to the history."""
    worker = os.environ["RUNTIME_ACTOR"]
    incarnation = int(os.environ["RUNTIME_INCARNATION"])
    host = socket.gethostname()
    process = f"{worker}.{incarnation}.{host}"
    entry = {
        "kind": kind,
        "time": time.monotonic(),
        "process": process,
        "worker": worker,
        "incarnation": incarnation,
        "host": host,
        **facts,
    }
    with open(get_folder() / "records" / process, "a") as file:
        file.write(json.dumps(entry) + "\n")


def record_start(role):
    """Record that this worker has started, with what a fault needs to find its process."""
    record("start", role=role, pid=os.getpid(), started_ticks=read_start_ticks(os.getpid()))


def read_start_ticks(pid):
    """Return when a process started, in a unit that is the same on a host and on the machine."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError as error:
        raise psutil.NoSuchProcess(pid) from error
    fields_after_name = stat.rpartition(") ")[2].split()
    return int(fields_after_name[19])


class History:
    """Reads the records of all processes, also while they are still being written."""

    def __init__(self, folder):
        self._folder = folder / "records"
        self._bytes_read = Counter()
        self._by_kind = defaultdict(list)

    def refresh(self):
        """Read the records that are new."""
        for path in self._folder.iterdir():
            with open(path, "rb") as file:
                file.seek(self._bytes_read[path])
                # A last line without its end is still being written.
                whole_lines, newline, _ = file.read().rpartition(b"\n")
            self._bytes_read[path] += len(whole_lines + newline)
            for line in whole_lines.splitlines():
                entry = SimpleNamespace(**json.loads(line))
                self._by_kind[entry.kind].append(entry)

    def find(self, kind, since=0.0):
        """Return the records of one kind that were read so far, the oldest first."""
        found = [entry for entry in self._by_kind[kind] if entry.time > since]
        return sorted(found, key=lambda entry: entry.time)

    def count_kinds(self):
        return {kind: len(entries) for kind, entries in self._by_kind.items() if entries}
