"""Read and search the files of one attempt of a worker, a bounded part at a time.

The dashboard moves through a log in *windows*, which it names by their byte offsets. Nothing is
kept between two requests, so a log of any size takes the same memory, and the job takes no part.
All functions here block.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from io import FileIO
from typing import NamedTuple

from runtime.base.messages import Payload
from runtime.processes.stdio.lines import BARS_SUFFIX

WINDOW_BYTES = 32 * 1024
MAX_SEARCH_TEXT_LENGTH = 500
_SEARCH_BLOCK_BYTES = 256 * 1024
_SEARCH_BYTES = 64 * _SEARCH_BLOCK_BYTES
"""One request searches so much. The reader asks again, and can give up in between."""
_MAX_CHARACTER_BYTES = 4
_MAX_ERROR_FILE_BYTES = 8 * 1024 * 1024
_MAX_LAST_LINES = 20
_CRASH_HEADLINE = b"Fatal Python error: "
LOG_NAME_PATTERN = r"std(out|err)\.log([.-][0-9]+)?"
"""The names of a worker's logs, and those that they get when they are rotated."""


class Attempt(NamedTuple):
    """One process of a worker."""

    role: str
    rank: int
    number: int

    @property
    def folder(self) -> str:
        """Return the folder of its files, relative to the job's log folder."""
        return f"attempt_{self.number}/{self.role}/{self.rank}"


class LogWindow(Payload):
    """A part of a log. It begins and ends with a line, unless a line is longer than the window."""

    name: str
    start: int
    data: bytes
    size: int
    """The size of the whole log."""
    bars: bytes = b""
    """The progress bars that have not ended, which follow the log's last line."""


class LogSearchResult(Payload):
    """What one request has found of a text."""

    size: int
    match: tuple[int, int] | None = None
    """The offsets at which the text begins and ends."""
    resume_at: int | None = None
    """Where the search goes on, if it has neither found the text nor reached the end."""


class ErrorText(Payload):
    """What a failed process has left to explain its end."""

    text: str
    is_traceback: bool
    """False if there is no traceback, so that `text` has the last lines of standard error."""


def read_ends(folder: str) -> list[LogWindow]:
    """Return the last window of each log in an attempt's folder."""
    names = [name for name in os.listdir(folder) if re.fullmatch(LOG_NAME_PATTERN, name)]
    windows = []
    for name in sorted(names, key=lambda name: (name.startswith("stderr"), name)):
        with suppress(FileNotFoundError):  # The log was rotated after it was listed.
            window = read_window(folder, name, None, None)
            window.bars = _read_bars(folder, name)
            windows.append(window)
    return windows


def read_window(folder: str, name: str, before: int | None, after: int | None) -> LogWindow:
    """Return the window that ends at `before`, or the one that begins at `after`.

    With both, return both windows and what lies between. With neither, return the last window.
    """
    with _open_file(folder, name) as file:
        fd = file.fileno()
        size = os.fstat(fd).st_size
        if after is None:
            end = size if before is None else min(before, size)
            start = _find_window_start(fd, end)
        else:
            after = min(after, size)
            end = _find_window_end(fd, after, size)
            start = after
            if before is not None:
                start = _find_window_start(fd, min(max(before, after - WINDOW_BYTES), after))
        return LogWindow(name, start, os.pread(fd, end - start, start), size)


def _find_window_start(fd: int, end: int) -> int:
    start = end - WINDOW_BYTES
    if start <= 0:
        return 0
    head = os.pread(fd, WINDOW_BYTES // 2, start)
    line_feed = head.find(b"\n")
    return start + (line_feed + 1 if line_feed >= 0 else _count_continuation_bytes(head))


def _find_window_end(fd: int, start: int, size: int) -> int:
    end = start + WINDOW_BYTES
    if end >= size:
        return size
    tail_start = end - WINDOW_BYTES // 2
    tail = os.pread(fd, end - tail_start, tail_start)
    line_feed = tail.rfind(b"\n")
    if line_feed >= 0:
        return tail_start + line_feed + 1
    return end + _count_continuation_bytes(os.pread(fd, _MAX_CHARACTER_BYTES, end))


def _count_continuation_bytes(data: bytes) -> int:
    """Return how many of the first bytes belong to a UTF-8 character that has begun earlier."""
    head = data[: _MAX_CHARACTER_BYTES - 1]
    return len(head) - len(head.lstrip(bytes(range(0x80, 0xC0))))


def _read_bars(folder: str, name: str) -> bytes:
    with suppress(OSError), _open_file(folder, name.removesuffix(".log") + BARS_SUFFIX) as file:
        return file.read(WINDOW_BYTES)
    return b""


def search(folder: str, name: str, text: str, offset: int, *, backwards: bool) -> LogSearchResult:
    """Look for the first `text` that begins at `offset` or later, or for the last one before it.

    Upper and lower case are alike.
    """
    pattern = _compile_search(text)
    overlap = len(text) * _MAX_CHARACTER_BYTES
    with _open_file(folder, name) as file:
        size = os.fstat(file.fileno()).st_size
        offset = min(offset, size)
        for _ in range(_SEARCH_BYTES // _SEARCH_BLOCK_BYTES):
            start = max(0, offset - _SEARCH_BLOCK_BYTES) if backwards else offset
            end = offset if backwards else min(size, offset + _SEARCH_BLOCK_BYTES)
            if start == end:
                return LogSearchResult(size)
            block = os.pread(file.fileno(), end - start + overlap, start).lower()
            found = None
            for match in pattern.finditer(block):
                if match.start() >= end - start:
                    break
                found = match
                if not backwards:
                    break
            if found is not None:
                return LogSearchResult(size, (start + found.start(), start + found.end()))
            offset = start if backwards else end
    return LogSearchResult(size, resume_at=offset)


def _compile_search(text: str) -> re.Pattern[bytes]:
    """Return a pattern for bytes to which `lower` was applied, which changes only ASCII."""
    parts = []
    for character in text:
        cases = {character, character.lower(), character.upper()}
        spellings = {case.encode(errors="replace").lower() for case in cases}
        parts.append(b"(?:%s)" % b"|".join(map(re.escape, sorted(spellings))))
    return re.compile(b"".join(parts))


def read_error(folder: str) -> ErrorText:
    """Return the traceback with which an attempt has ended, or else its last lines."""
    unreadable = (OSError, ValueError, TypeError, KeyError)
    with suppress(*unreadable), _open_file(folder, "error.json") as file:
        # The file has torchelastic's format. One that is cut off here is no JSON, and is skipped.
        message = json.loads(file.read(_MAX_ERROR_FILE_BYTES))["message"]
        if isinstance(message, str):
            return ErrorText(message, is_traceback=True)
        traceback = str(message["extraInfo"]["py_callstack"])
        return ErrorText(traceback or str(message["message"]), is_traceback=True)

    try:
        output = read_window(folder, "stderr.log", None, None).data
    except FileNotFoundError:
        output = b""
    crash_start = output.rfind(_CRASH_HEADLINE)
    # After a crash in native code, `faulthandler` has printed the stacks. Keep all of them, and the
    # lines above them, which have the library's own message.
    if crash_start < 0:
        crash_start = len(output)
    stacks = output[crash_start:]
    last_lines = b"".join(output[:crash_start].splitlines(keepends=True)[-_MAX_LAST_LINES:])
    return ErrorText((last_lines + stacks).decode(errors="backslashreplace"), is_traceback=False)


def _open_file(folder: str, name: str) -> FileIO:
    """Open a file, but follow no link and wait for no pipe: anybody may have made a log folder."""
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    return FileIO(os.open(os.path.join(folder, name), flags))
