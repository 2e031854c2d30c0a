"""A prefaulted segment has all its pages, whatever the kernel makes of the advice."""

import errno
import mmap
import os
import resource

import pytest

from runtime.base import syscalls
from runtime.transport import huge_pages
from runtime.transport.memory import HUGE_PAGE_BYTES
from runtime.transport.segments import SharedSegment

LARGE_BYTES = 5 * HUGE_PAGE_BYTES + 12345


@pytest.fixture
def map_file(monkeypatch):
    monkeypatch.setattr(huge_pages, "_CHUNK_BYTES", 2 * HUGE_PAGE_BYTES)
    segments = []

    def map_file(size):
        fd = syscalls.memfd_create("test")
        os.ftruncate(fd, size)
        segments.append(SharedSegment(fd, size, mmap.MAP_SHARED, lambda _: None))
        return segments[-1]

    yield map_file
    for segment in segments:
        segment.close_now()


@pytest.mark.parametrize("takes_advice", [True, False])
@pytest.mark.parametrize("size", [1, HUGE_PAGE_BYTES, LARGE_BYTES])
def test_all_pages_are_allocated_and_keep_their_bytes(map_file, monkeypatch, size, takes_advice):
    if not takes_advice:
        monkeypatch.setattr(SharedSegment, "advise", lambda *_: False)
    segment = map_file(size)
    os.pwrite(segment.fd, b"x", 0)

    huge_pages.prefault(segment)

    status = os.fstat(segment.fd)
    assert status.st_size == size
    assert size <= status.st_blocks * 512 < size + HUGE_PAGE_BYTES
    assert segment.begin_use() == b"x" + bytes(size - 1)


def test_a_write_meets_no_page_fault(map_file):
    segment = map_file(LARGE_BYTES)
    assert segment.address % HUGE_PAGE_BYTES == 0
    if not segment.advise(0, 0, huge_pages._MADV_POPULATE_WRITE):
        pytest.skip("this kernel is older than Linux 5.14")
    huge_pages.prefault(segment)
    view = segment.begin_use()

    faults_before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    for offset in range(0, LARGE_BYTES, mmap.PAGESIZE):
        view[offset] = 1
    faults = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - faults_before

    assert faults < LARGE_BYTES // mmap.PAGESIZE // 10


def test_a_lack_of_memory_is_raised(map_file, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    with pytest.raises(OSError, match="No space"):
        huge_pages.prefault(map_file(LARGE_BYTES))
