"""Reads a job's log files in batches: first their last lines, and then whatever is appended.

The files are `attempt_<n>/<role>/<rank>/{stdout,stderr}.log` below the job's log folder. Nothing is
kept between two reads. The caller remembers how far each file was read (`positions`), so a host can
serve any number of followers, and a follower can resume after a break. `logprint.py` turns the
bytes into lines.

A file may be emptied or rotated between two reads. So `positions` also has a checksum of its first
bytes, by which the next read notices that, and finds the unread rest in a file like `stdout.log.1`.

A query may also name the streams "stdout.bars" and "stderr.bars". Those files are replaced instead
of appended to, so each of their pieces is a whole file, and their position is a checksum.
"""

from __future__ import annotations

import glob
import os
import re
import zlib
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from runtime.job.role_names import is_name_of_role
from runtime.processes.stdio.lines import BARS_SUFFIX

STREAMS = ("stdout", "stderr")
ANY_WORKER = ("*", 0)
"""Stands for a role and rank in a request for logs, where the record does not name them all."""
BATCH_BYTES = 512 * 1024
"""One read returns at most this many bytes."""
_MAX_BYTES_PER_FILE_READ = 64 * 1024
"""One read takes at most this many bytes from each file, so that no file crowds out the others."""
_MAX_SEARCH_BYTES = 64 * 1024 * 1024
"""The search for a file's last lines goes back at most this far from its end."""
_HEAD_BYTES = 1024
"""So many first bytes identify a log. Their checksum is in `positions` under "<path> head"."""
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
    is_cut: bool = False
    """This is the first batch, and `LogQuery.lines` has left out earlier lines."""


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
    ranks: Collection[tuple[str, int]] = (),
) -> LogBatch:
    """Read the next batch after `positions`, or the last lines if that is None. This blocks.

    Any `ranks` limit the output to these (role, rank) pairs, for a folder that hosts share.
    """
    all_files = list(find_log_files(folder, query, ranks))
    bar_files = [file for file in all_files if file.stream.endswith(BARS_SUFFIX)]
    files = [file for file in all_files if not file.stream.endswith(BARS_SUFFIX)]
    files.sort(key=lambda file: (file.attempt, file.modified_at))
    is_cut = False
    if positions is None:
        positions = _find_start_positions(folder, files, query.lines)
        is_cut = any(positions.get(file.path) for file in files)

    new_positions = dict(positions)
    pieces: list[LogPiece] = []
    free_bytes = BATCH_BYTES
    has_more = False
    for file in files:
        if not free_bytes or file.size == new_positions.get(file.path, 0):
            continue
        path, start = _find_unread_output(folder, file.path, new_positions)
        size = min(_MAX_BYTES_PER_FILE_READ, free_bytes)
        data = _read_byte_range(path, start, size)
        # There is more to read if this read has filled its limit, or has taken the rest of a
        # rotated file. In the second case, the new file is still to be read.
        has_more |= len(data) == size or not path.endswith(file.path)
        free_bytes -= len(data)
        new_positions[file.path] = start + len(data)
        new_positions[f"{file.path} head"] = _checksum_head(path, start + len(data))
        if data:
            pieces.append(LogPiece(file.role, file.rank, file.attempt, file.stream, data))
    pieces += _read_changed_bars(folder, bar_files, new_positions)
    return LogBatch(pieces, new_positions, has_more, is_cut)


def _find_unread_output(folder: str, name: str, positions: Mapping[str, int]) -> tuple[str, int]:
    """Return the path and the offset at which the log `name` goes on.

    That is the file that begins as the one read so far did, if it has more. Otherwise the log has
    been replaced, and is read from its start.
    """
    offset = positions.get(name, 0)
    path = os.path.join(folder, name)
    for candidate in sorted(glob.glob(f"{glob.escape(path)}*")) if offset else ():
        is_same_log = _checksum_head(candidate, offset) == positions.get(f"{name} head")
        if is_same_log and _read_byte_range(candidate, offset, 1):
            return candidate, offset
    return path, 0


def _checksum_head(path: str, offset: int) -> int:
    """Return a checksum of the first bytes of a file that has been read up to `offset`."""
    return zlib.crc32(_read_byte_range(path, 0, min(offset, _HEAD_BYTES))) if offset else 0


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
        checksum = zlib.crc32(data)  # The checksum of no data is 0, as for an unknown path.
        match = re.fullmatch(_LOG_PATH_PATTERN, path)
        if match is not None and checksum != positions.get(path, 0):
            positions[path] = checksum
            rank = int(match["rank"])
            yield LogPiece(match["role"], rank, int(match["attempt"]), match["stream"], data)


def find_log_files(
    folder: str, query: LogQuery, ranks: Collection[tuple[str, int]] = ()
) -> Iterator[_FileInfo]:
    """Yield the log files that `query` selects. If there are `ranks`, yield only theirs."""
    # List only the folders of the wanted roles, since a long job may have many thousands of roles.
    for wanted_role in {role for role, _ in ranks} or [query.role]:
        for path in _list_paths(folder, wanted_role, query.rank):
            match = re.fullmatch(_LOG_PATH_PATTERN, path)
            if match is None or match["stream"] not in query.streams:
                continue
            worker = (match["role"], int(match["rank"]))
            if ranks and worker not in ranks:
                continue
            with suppress(OSError):  # The file was removed after it was listed.
                stat = os.stat(f"{folder}/{path}")
                attempt = int(match["attempt"])
                yield _FileInfo(
                    path, *worker, attempt, match["stream"], stat.st_size, stat.st_mtime
                )


def _list_paths(folder: str, role: str | None, rank: int | None) -> Iterator[str]:
    """Yield the files of the role of this name, or else of the actors of this class or alias."""
    role_glob = "*" if role is None else glob.escape(role)
    role_folders = glob.glob(f"attempt_*/{role_glob}", root_dir=folder) or [
        path
        for path in glob.iglob("attempt_*/*", root_dir=folder)
        if role and is_name_of_role(role, os.path.basename(path))
    ]
    for role_folder in role_folders:
        top = role_folder if rank is None else f"{role_folder}/{rank}"
        for parent, _, names in os.walk(f"{folder}/{top}"):
            yield from (f"{parent}/{name}".removeprefix(f"{folder}/") for name in names)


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
        positions[f"{file.path} head"] = _checksum_head(path, offset)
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
