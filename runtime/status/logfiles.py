"""Reads a job's log files in batches: first their last lines, and then whatever is appended.

The files are `attempt_<n>/<role>/<rank>/{stdout,stderr}.log` below the job's log folder. Nothing is
kept between two reads. The caller remembers how far each file was read (`positions`), so a host can
serve any number of followers, and a follower can resume after a break. `logprint.py` turns the
bytes into lines.

A query may also name the streams "stdout.bars" and "stderr.bars". Those files are replaced instead
of appended to, so each of their pieces is a whole file, and their position is a checksum.
"""

from __future__ import annotations

import glob
import os
import re
import zlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from runtime.processes.stdio.lines import BARS_SUFFIX

STREAMS = ("stdout", "stderr")
BATCH_BYTES = 512 * 1024
"""One read returns at most this many bytes."""
_MAX_BYTES_PER_FILE_READ = 64 * 1024
"""One read takes at most this many bytes from each file, so that no file crowds out the others."""
_MAX_SEARCH_BYTES = 64 * 1024 * 1024
"""The search for a file's last lines goes back at most this far from its end."""
_LOG_PATH_PATTERN = (
    r"attempt_(?P<attempt>\d+)/(?P<role>[^/]+)/(?P<rank>\d+)/(?P<stream>\w+(\.bars)?)(\.log)?"
)


class LogQuery(NamedTuple):
    """A filter that says which workers' logs to read.

    A `role` or `rank` of None selects all roles or all ranks.
    """

    role: str | None = None
    rank: int | None = None
    streams: tuple[str, ...] = STREAMS
    lines: int | None = 10
    """How many of the last lines of each rank's streams to begin with. None means all."""


class LogPiece(NamedTuple):
    """Newly read bytes of one log file, which continue where the previous read has ended."""

    role: str
    rank: int
    attempt: int
    stream: str
    data: bytes


@dataclass(frozen=True)
class LogBatch:
    """The pieces of log files that one call of `read` returns, with the positions for the next
    call.
    """

    pieces: list[LogPiece]
    positions: dict[str, int]
    """The offset up to which each file has been read. Pass this to the next read."""
    more: bool
    """The files hold more output than fits into this batch."""


class _FileInfo(NamedTuple):
    """The owner, size and age of one log file. `path` is relative to the job's log folder."""

    path: str
    role: str
    rank: int
    attempt: int
    stream: str
    size: int
    modified_at: float


def read(
    folder: str,
    query: LogQuery,
    positions: Mapping[str, int] | None = None,
    ranks: Collection[tuple[str, int]] | None = None,
) -> LogBatch:
    """Read the next batch after `positions`, or the last lines if that is None. This blocks.

    `ranks` limits the output to these (role, rank) pairs, for a folder that several hosts share.
    """
    all_files = list(_find_log_files(folder, query, ranks))
    bar_files = [file for file in all_files if file.stream.endswith(BARS_SUFFIX)]
    files = [file for file in all_files if not file.stream.endswith(BARS_SUFFIX)]
    files.sort(key=lambda file: (file.attempt, file.modified_at))
    if positions is None:
        positions = _find_start_positions(folder, files, query.lines)

    new_positions = dict(positions)
    pieces: list[LogPiece] = []
    free_bytes = BATCH_BYTES
    has_more = False
    for file in files:
        start = new_positions.get(file.path, 0)
        unread_bytes = file.size - start
        size = min(unread_bytes, _MAX_BYTES_PER_FILE_READ, free_bytes)
        if size < unread_bytes:
            has_more = True
        if size <= 0:
            continue
        data = _read_byte_range(os.path.join(folder, file.path), start, size)
        if not data:
            continue
        free_bytes -= len(data)
        new_positions[file.path] = start + len(data)
        pieces.append(LogPiece(file.role, file.rank, file.attempt, file.stream, data))
    pieces += _read_changed_bars(folder, bar_files, new_positions)
    return LogBatch(pieces, new_positions, has_more)


def _read_changed_bars(
    folder: str, files: list[_FileInfo], positions: dict[str, int]
) -> Iterator[LogPiece]:
    """Yield the bars that have changed, and update `positions`. Ended bars are an empty piece."""
    known_paths = {path for path in positions if path.endswith(BARS_SUFFIX)}
    existing_paths = {file.path for file in files}
    for path in sorted(known_paths | existing_paths):
        data = b""
        if path in existing_paths:
            data = _read_byte_range(os.path.join(folder, path), 0, _MAX_BYTES_PER_FILE_READ)
        checksum = zlib.crc32(data)  # It is 0 for no data.
        match = re.fullmatch(_LOG_PATH_PATTERN, path)
        if match is not None and checksum != positions.get(path, 0):
            positions[path] = checksum
            rank = int(match["rank"])
            yield LogPiece(match["role"], rank, int(match["attempt"]), match["stream"], data)


def list_attempts(folder: str) -> set[tuple[str, int, int]]:
    """Return each (role, rank, attempt) that has a log in `folder`, which may begin with "~"."""
    files = _find_log_files(os.path.expanduser(folder), LogQuery(), None)
    return {(file.role, file.rank, file.attempt) for file in files}


def _find_log_files(
    folder: str, query: LogQuery, ranks: Collection[tuple[str, int]] | None
) -> Iterator[_FileInfo]:
    """Yield the log files that both `query` and `ranks` select."""
    role_glob = "*" if query.role is None else glob.escape(query.role)
    rank_glob = "*" if query.rank is None else str(query.rank)
    for path in glob.iglob(f"attempt_*/{role_glob}/{rank_glob}/std*", root_dir=folder):
        match = re.fullmatch(_LOG_PATH_PATTERN, path)
        if match is None or match["stream"] not in query.streams:
            continue
        role = match["role"]
        rank = int(match["rank"])
        if ranks is not None and (role, rank) not in ranks:
            continue
        try:
            stat = os.stat(os.path.join(folder, path))
        except OSError:  # The file was removed after it was listed.
            continue
        attempt = int(match["attempt"])
        yield _FileInfo(path, role, rank, attempt, match["stream"], stat.st_size, stat.st_mtime)


def _find_start_positions(
    folder: str, files: list[_FileInfo], line_count: int | None
) -> dict[str, int]:
    """Return the offsets at which the last `line_count` lines of each rank's streams begin.

    If the newest attempt has too few lines, the rest come from the attempts before it.
    """
    if line_count is None:
        return {}
    missing_by_stream: dict[tuple[str, int, str], int] = {}
    positions: dict[str, int] = {}
    for file in reversed(files):
        stream = (file.role, file.rank, file.stream)
        missing_count = missing_by_stream.get(stream, line_count)
        path = os.path.join(folder, file.path)
        offset, found_count = _find_last_lines(path, file.size, missing_count)
        positions[file.path] = offset
        missing_by_stream[stream] = missing_count - found_count
    return positions


def _find_last_lines(path: str, size: int, line_count: int) -> tuple[int, int]:
    """Return the offset of a file's last `line_count` lines, and how many lines follow it."""
    if line_count <= 0 or not size:
        return size, 0
    found_count = 0
    block_end = size
    while block_end > 0 and size - block_end < _MAX_SEARCH_BYTES:
        block_start = max(0, block_end - _MAX_BYTES_PER_FILE_READ)
        block = _read_byte_range(path, block_start, block_end - block_start)
        if block_end == size:
            block = block.removesuffix(b"\n")  # The file's last line feed begins no new line.
        line_feed = block.rfind(b"\n")
        while line_feed >= 0:
            found_count += 1
            if found_count == line_count:
                return block_start + line_feed + 1, found_count
            line_feed = block.rfind(b"\n", 0, line_feed)
        block_end = block_start
    return block_end, found_count + 1


def _read_byte_range(path: str, start: int, size: int) -> bytes:
    try:
        with open(path, "rb", buffering=0) as file:
            return os.pread(file.fileno(), size, start)
    except OSError:  # The file was removed after it was listed.
        return b""
