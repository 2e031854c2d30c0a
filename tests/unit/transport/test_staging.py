"""Ranks that share a memory limit. The files in memory are real; the limit only counts them."""

import os
from pathlib import Path

import numpy as np
import pytest

from runtime import CheckpointError, CheckpointManager
from runtime.base import syscalls
from runtime.processes import cgroups
from runtime.transport import staging

MIB = 1 << 20


class Limit:
    """A cgroup of 16 MiB, and the files that it is charged for."""

    folder = Path("/sys/fs/cgroup/job")
    size = 16 * MIB

    def __init__(self):
        self.files = []

    def make_file(self):
        self.files.append(syscalls.memfd_create("test"))
        return self.files[-1]

    def measure_room(self, free_swap):
        return self.size - sum(os.fstat(fd).st_blocks * 512 for fd in self.files)


@pytest.fixture
def limit(monkeypatch):
    limit = Limit()
    monkeypatch.setattr(cgroups, "find_memory_limits", lambda: [limit])
    monkeypatch.setattr(staging, "_ALLOCATION_STEP_BYTES", MIB)
    monkeypatch.setattr(staging, "_WRITER_PROCESS_BYTES", 0)
    yield limit
    for fd in limit.files:
        os.close(fd)


def test_a_large_rank_and_a_late_rank_get_more_than_their_share_while_it_fits(limit):
    staging.reserve(limit.make_file(), 9 * MIB, local_ranks=3)
    staging.reserve(limit.make_file(), 4 * MIB, local_ranks=3)
    with pytest.raises(OSError, match=r"needs 4 MiB .* 1 MiB are free .* each of the 3 ranks"):
        staging.reserve(limit.make_file(), 4 * MIB, local_ranks=3)


def test_a_rank_gives_up_when_another_takes_the_room_meanwhile(limit, monkeypatch):
    ours = limit.make_file()
    theirs = limit.make_file()
    allocate = staging.allocate_pages

    def allocate_in_both(fd, start, size):
        allocate(fd, start, size)
        allocate(theirs, start, size)

    monkeypatch.setattr(staging, "allocate_pages", allocate_in_both)
    with pytest.raises(OSError, match="needs 10 MiB"):
        staging.reserve(ours, 10 * MIB, local_ranks=2)
    assert limit.measure_room(0) > 0


def test_a_save_above_the_limit_is_refused_and_names_it(limit, tmp_path):
    with pytest.raises(CheckpointError, match=r"limit of 16 MiB \(cgroup /sys/fs/cgroup/job\)"):
        CheckpointManager(tmp_path).save(np.zeros(20 * MIB, np.uint8), 1)
