"""Format a worker's finished lines and open rows (`screen.py`), and keep its last lines.

A line never mixes with another, whatever its length and encoding, and its colours end with it. This
module does no I/O.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Callable

from runtime.processes.stdio.screen import Screen, remove_escape_sequences

BARS_SUFFIX = ".bars"
"""The ending of the file beside a stream's log that has its current progress bars."""

_LINE_CONTINUES_MARK = b" [line continues]\n"

_SAMPLE_DELAY_S = 1.0
"""A bar that ends sooner, or text that gets its line feed sooner, is only shown when finished."""
BAR_SAMPLE_INTERVAL_S = 30.0

_TAIL_BYTES = 64 * 1024

_CRASH_HEADLINE = "Fatal Python error: "
"""With this, `faulthandler` begins its dump of all threads' stacks when a process crashes."""
_CRASHED_THREAD_HEADLINE = "Current thread 0x"
_THREAD_HEADLINES = (_CRASHED_THREAD_HEADLINE, "Thread 0x")
_UNSHOWN_DUMP_PREFIXES = ("Extension modules: ", "Current thread's C stack", "  Binary file ")
_NATIVE_FRAME_PREFIX = "frame #"
_LIBRARY_FRAME = re.compile(r'-packages/|/lib(64)?/python3|File "<')
_MAX_CRASH_FRAMES = 12
_MORE_FRAMES_MARK = "  ... (the log has the other frames)"

RESET_STYLE = b"\x1b[0m"
_MAX_CARRIED_STYLES = 8
_STYLE = re.compile(rb"\x1b\[[0-9;:]*m")
"""Matches an escape sequence that sets a colour, or another style such as bold."""
_STYLE_THAT_RESETS = re.compile(rb"\x1b\[0*m")
_STYLE_LEFT_ON_AT_LINE_END = re.compile(rb"\x1b\[(?!0*m)[0-9;:]*m[^\x1b\n]*+(?!\x1b\[)")
_SCREEN_COMMAND = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*[@-ln-~]|[78DEMc])")
"""Matches the escape sequences that would disturb the lines of others, such as "clear screen"."""


class LineFormatter:
    """Puts the result of `make_prefix` before each line of one stream.

    With `for_terminal`, it also keeps the stream's escape sequences from affecting other output.
    """

    def __init__(self, make_prefix: Callable[[], bytes], *, for_terminal: bool = False) -> None:
        self._make_prefix = make_prefix
        self._is_for_terminal = for_terminal
        self._active_styles: list[bytes] = []
        """The colours that the last line has left on, and with which the next one begins."""
        self.prefix_size = 0
        """The number of bytes in the prefix of the lines that were formatted last."""

    def format_lines(self, lines: bytes, *, is_last: bool = False) -> bytes:
        """Return what a `Screen` has finished as whole lines. `is_last` marks the stream's end."""
        if not lines:
            return b""
        if not lines.endswith(b"\n"):
            lines += b"\n" if is_last else _LINE_CONTINUES_MARK
        if b"\r" in lines:
            lines = b"".join(
                _apply_carriage_returns(line) + b"\n" for line in lines[:-1].split(b"\n")
            )
        if self._is_for_terminal and (self._active_styles or b"\x1b" in lines):
            lines = self._end_styles_with_lines(_SCREEN_COMMAND.sub(b"", lines))
        prefix = self._make_prefix()
        self.prefix_size = len(prefix)
        return prefix + lines[:-1].replace(b"\n", b"\n" + prefix) + b"\n"

    def format_rows(self, rows: list[bytes]) -> list[bytes]:
        """Return open rows as a terminal is to show them."""
        prefix = self._make_prefix()
        return [prefix + _SCREEN_COMMAND.sub(b"", row) for row in rows]

    def _end_styles_with_lines(self, lines: bytes) -> bytes:
        """Switch colours off at the end of each line, and on again at the start of the next."""
        if not self._active_styles and not _STYLE_LEFT_ON_AT_LINE_END.search(lines):
            return lines
        styled_lines = []
        for line in lines[:-1].split(b"\n"):
            opening = b"".join(self._active_styles)
            for style in _STYLE.findall(line):
                if _STYLE_THAT_RESETS.fullmatch(style):
                    self._active_styles.clear()
                else:
                    self._active_styles.append(style)
            del self._active_styles[:-_MAX_CARRIED_STYLES]
            closing = RESET_STYLE if self._active_styles else b""
            styled_lines.append(opening + line + closing + b"\n")
        return b"".join(styled_lines)


class OpenRowSampler:
    """Decides when the open rows of a `Screen` are worth writing where nothing can be redrawn.

    Call the `take` methods at each tick, with a monotonic time in seconds.
    """

    def __init__(self, screen: Screen) -> None:
        self._screen = screen
        self._text = b""
        self._text_due_at = math.inf
        self._last_bars: list[bytes] = []
        self._bars_due_at = math.inf
        self._bars_taken_at = -math.inf

    def take_text(self, now: float) -> bytes:
        """Return plain text without a line feed, such as a prompt, once it has stopped growing."""
        text = self._screen.get_unfinished_text()
        if text != self._text:
            self._text = text
            self._text_due_at = now + _SAMPLE_DELAY_S
        if now < self._text_due_at:
            return b""
        self._text_due_at = math.inf
        return text

    def take_bars(self, now: float) -> bytes:
        """Return the state of the progress bars as lines, if it is time and they have changed."""
        bars = self._screen.list_bars_of_frame()
        if not bars or bars == self._last_bars:
            self._bars_due_at = math.inf
            return b""
        self._bars_due_at = min(self._bars_due_at, now + _SAMPLE_DELAY_S)
        if now < max(self._bars_due_at, self._bars_taken_at + BAR_SAMPLE_INTERVAL_S):
            return b""
        self._last_bars = bars
        self._bars_taken_at = now
        return b"\n".join(bars) + b"\n"

    def restart_delays(self) -> None:
        """Make the next open rows wait their whole delay. Call it when the screen has none."""
        self._text = b""
        self._bars_due_at = math.inf


class OutputTail:
    """The last bytes of a stream, from which the report of a failure quotes."""

    def __init__(self) -> None:
        self._chunks: deque[bytes] = deque()
        self._size = 0

    def feed(self, data: bytes) -> None:
        """Take more bytes, and drop the oldest chunks that are no longer needed."""
        self._chunks.append(data[-_TAIL_BYTES:])
        self._size += len(self._chunks[-1])
        while self._size - len(self._chunks[0]) >= _TAIL_BYTES:
            self._size -= len(self._chunks.popleft())

    def list_lines(self, count: int = 50, *, unfinished: bytes = b"") -> list[str]:
        """Return the last `count` lines, oldest first and without colours.

        `unfinished` is output that follows all that was fed. Undecodable bytes become escapes.
        """
        output = remove_escape_sequences(b"".join([*self._chunks, unfinished[-_TAIL_BYTES:]]))
        raw_lines = output.rstrip().split(b"\n")
        lines = [_apply_carriage_returns(line) for line in raw_lines]
        texts = [line.decode(errors="backslashreplace") for line in lines if line]
        return _shorten_crash_dump(texts)[-count:]


def _shorten_crash_dump(lines: list[str]) -> list[str]:
    """Keep only the headline of a crash's dump and the innermost frames of the crashed thread.

    The rest would displace these, and the library's own message above them, from a report. So would
    the C++ frames that torch prints below its message.
    """
    headlines = [index for index, line in enumerate(lines) if line.startswith(_CRASH_HEADLINE)]
    if not headlines:
        return lines
    dump_start = headlines[-1] + 1
    above = [line for line in lines[:dump_start] if not line.startswith(_NATIVE_FRAME_PREFIX)]

    threads: list[list[str]] = []
    below: list[str] = []
    for line in lines[dump_start:]:
        if line.startswith(_UNSHOWN_DUMP_PREFIXES):
            continue
        if line.startswith(_THREAD_HEADLINES):
            threads.append([line])
        elif line.startswith(" ") and threads and not below:
            threads[-1].append(line)
        else:
            below.append(line)
    if not threads:
        return [*above, *below]

    # A crashed thread that runs no Python is missing from the dump. In that case show the main
    # thread, which comes last.
    crashed = [thread for thread in threads if thread[0].startswith(_CRASHED_THREAD_HEADLINE)]
    headline, *frames = (crashed or threads)[-1]
    shown = frames[:_MAX_CRASH_FRAMES]
    if len(frames) > len(shown):
        shown.append(_MORE_FRAMES_MARK)
        # Also show the innermost of the user's own frames, which may come after many frames of
        # libraries.
        own_frames = [frame for frame in frames if not _LIBRARY_FRAME.search(frame)]
        shown += [frame for frame in own_frames[:1] if frame not in shown]
    return [*above, headline, *shown, *below]


def _apply_carriage_returns(line: bytes) -> bytes:
    """Return what a terminal would finally show of a line that has carriage returns."""
    states = [state for state in line.split(b"\r") if state.strip()]
    return states[-1] if states else b""
