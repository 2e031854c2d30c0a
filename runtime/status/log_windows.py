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
from runtime.base.text.columns import ESCAPE_SEQUENCE_PATTERN
from runtime.processes.stdio.lines import BARS_SUFFIX

WINDOW_BYTES = 32 * 1024
MAX_SEARCH_TEXT_LENGTH = 500
_SEARCH_BLOCK_BYTES = 256 * 1024
_SEARCH_BYTES = 16 * _SEARCH_BLOCK_BYTES
"""One request searches so much. The reader asks again, and can give up in between."""
_SEARCH_MARGIN_BYTES = 16 * 1024
"""A block is read with this much around it, since a match or a colour code may cross its ends."""
_MAX_CHARACTER_BYTES = 4
_MAX_ERROR_FILE_BYTES = 8 * 1024 * 1024
_MAX_LAST_LINES = 20
_CRASH_HEADLINE = b"Fatal Python error: "
_TRACEBACK_HEADLINE = b"Traceback (most recent call last):"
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
    """False if there is no error file, so that `text` has the last lines of standard error."""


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

    Only what a terminal would show counts. Upper and lower case are alike, and so are all runs of
    spaces and tabs.
    """
    pattern = _compile_search(text)
    with _open_file(folder, name) as file:
        size = os.fstat(file.fileno()).st_size
        offset = min(offset, size)
        for _ in range(_SEARCH_BYTES // _SEARCH_BLOCK_BYTES):
            start = max(0, offset - _SEARCH_BLOCK_BYTES) if backwards else offset
            end = offset if backwards else min(size, offset + _SEARCH_BLOCK_BYTES)
            if start == end:
                return LogSearchResult(size)
            origin = max(0, start - _SEARCH_MARGIN_BYTES)
            block = os.pread(file.fileno(), end + _SEARCH_MARGIN_BYTES - origin, origin)
            found = None
            for match in pattern.finditer(_mask_hidden_bytes(block).lower(), start - origin):
                if origin + match.start() >= end:
                    break
                found = match
                if not backwards:
                    break
            if found is not None:
                return LogSearchResult(size, (origin + found.start(), origin + found.end()))
            offset = start if backwards else end
    return LogSearchResult(size, resume_at=offset)


def _mask_hidden_bytes(data: bytes) -> bytes:
    """Overwrite colour codes and redrawn text with ESC bytes, so that all offsets stay."""

    def mask(match: re.Match[bytes]) -> bytes:
        return b"\x1b" * len(match[0])

    if b"\r" in data:
        data = re.sub(rb"(?m)^.*\r(?=[^\r\n])", mask, data)
    return re.sub(ESCAPE_SEQUENCE_PATTERN.encode(), mask, data)


def _compile_search(text: str) -> re.Pattern[bytes]:
    """Return a pattern for masked bytes to which `lower` was applied, which changes only ASCII."""
    parts: list[bytes] = []
    for character in re.sub(r"[ \t]+", " ", text):
        if character == " ":
            # Let no match begin with a run, or a long blank would take quadratic time to search.
            parts.append(rb"[ \t][ \t\x1b]*+" if parts else rb"[ \t]")
            continue
        cases = {character, character.lower(), character.upper()}
        spellings = {case.encode(errors="replace").lower() for case in cases}
        parts.append(b"(?:%s)" % b"|".join(map(re.escape, sorted(spellings))))
    return re.compile(rb"\x1b*+".join(parts))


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
    # Keep the whole of the stacks that `faulthandler` has printed after a crash in native code, or
    # of a traceback, such as that of a Python below a shell script. Also keep the lines above,
    # which have the library's own message.
    crash_start = max(output.rfind(_CRASH_HEADLINE), output.rfind(_TRACEBACK_HEADLINE))
    if crash_start < 0:
        crash_start = len(output)
    stacks = output[crash_start:]
    last_lines = b"".join(output[:crash_start].splitlines(keepends=True)[-_MAX_LAST_LINES:])
    return ErrorText((last_lines + stacks).decode(errors="backslashreplace"), is_traceback=False)


def _open_file(folder: str, name: str) -> FileIO:
    """Open a file, but follow no link and wait for no pipe: anybody may have made a log folder."""
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    return FileIO(os.open(os.path.join(folder, name), flags))
