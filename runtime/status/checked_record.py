"""Pass a *checked record* from a worker to its agent through a memory-mapped file.

The worker overwrites the record while the agent may be reading it, and neither takes a lock. The
record's checksum reveals a read that has overlapped a write, which is then repeated.
"""

from __future__ import annotations

import mmap
import os
import struct
from zlib import crc32

_HEADER = struct.Struct("II")
"""A record's length and checksum."""
_READ_ATTEMPTS = 5


def map_file(path: str, size: int, allocated_size: int) -> mmap.mmap:
    """Map a file of `size` bytes, of which only the first `allocated_size` take space so far.

    Raises `OSError` if the disk has no room for those. Writing to them would be a SIGBUS then.
    """
    # Do not empty the file: another thread or a forked process may have it mapped.
    with open(path, "a+b") as file:
        os.posix_fallocate(file.fileno(), 0, allocated_size)
        file.truncate(size)
        return mmap.mmap(file.fileno(), size)


def write_record(mapped_file: mmap.mmap, offset: int, record: bytes) -> None:
    """Replace the record at `offset`."""
    data = _HEADER.pack(len(record), crc32(record)) + record
    mapped_file[offset : offset + len(data)] = data


def read_record(fd: int, offset: int, max_size: int) -> bytes | None:
    """Return the record at `offset` of an open file, or None if no whole one can be read."""
    for _ in range(_READ_ATTEMPTS):
        data = os.pread(fd, max_size, offset)
        if len(data) < _HEADER.size:
            return None
        size, checksum = _HEADER.unpack_from(data)
        record = data[_HEADER.size : _HEADER.size + size]
        if size and crc32(record) == checksum:
            return record
    return None
