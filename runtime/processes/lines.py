"""Cut the bytes that a worker prints into whole lines for the console, and keep its last lines.

A line never mixes with another, whatever its length and encoding. A progress bar, whose states are
separated by carriage returns, is reduced to its latest state. This module does no I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

LONGEST_LINE = 16 * 1024 * 1024
"""A longer line is shown in pieces."""

_LINE_CONTINUES_MARK = b" [line continues]\n"

_MAX_PROMPT_BYTES = 4096
"""The longest output without a line feed that is shown at once, as a prompt must be."""

_TAIL_BYTES = 64 * 1024

_C_STACK_PREFIXES = (b"Current thread's C stack trace", b'  Binary file "')
"""Python 3.14 prints these lines last at a crash. They would displace the program's own stack."""


class LineFormatter:
    """Turns the bytes of one stream into whole lines, each with the result of `make_prefix`."""

    def __init__(self, make_prefix: Callable[[], bytes]) -> None:
        self._make_prefix = make_prefix
        self._unfinished_line = bytearray()
        """The bytes after the last line feed."""
        self._progress_bar_state: bytes | None = None
        """The latest state of a progress bar, if it has not been shown yet."""
        self._unfinished_line_at_last_check = b""
        self._unfinished_line_shown = b""

    def feed(self, data: bytes) -> bytes:
        """Take more bytes, and return the lines that they complete."""
        end = data.rfind(b"\n") + 1
        lines = b""
        if end:
            lines = self._add_prefixes(bytes(self._unfinished_line) + data[:end])
            self._unfinished_line.clear()
            self._progress_bar_state = None
            self._unfinished_line_at_last_check = b""
            self._unfinished_line_shown = b""
        self._unfinished_line += data[end:]
        if b"\r" in self._unfinished_line:
            self._drop_old_progress_bar_states()
        elif len(self._unfinished_line) >= LONGEST_LINE:
            lines += self._make_prefix() + bytes(self._unfinished_line) + _LINE_CONTINUES_MARK
            self._unfinished_line.clear()
        return lines

    def take_unfinished(self) -> bytes:
        """Return the line that has not ended yet, if it is worth showing and was not shown before.

        For a progress bar that is its latest state. Other text, such as a prompt, is returned once
        it has stayed the same between two calls.
        """
        if self._progress_bar_state is not None:
            state = self._progress_bar_state
            self._progress_bar_state = None
            return self._make_prefix() + state + b"\n"
        if (
            not self._unfinished_line
            or b"\r" in self._unfinished_line
            or len(self._unfinished_line) > _MAX_PROMPT_BYTES
        ):
            return b""

        text = bytes(self._unfinished_line)
        has_grown = text != self._unfinished_line_at_last_check
        self._unfinished_line_at_last_check = text
        if has_grown or text == self._unfinished_line_shown:
            return b""
        self._unfinished_line_shown = text
        return self._make_prefix() + text + b"\n"

    def end(self) -> bytes:
        """Return the text after the stream's last line feed, as a line of its own."""
        rest = bytes(self._unfinished_line)
        self._unfinished_line.clear()
        if b"\r" in rest:
            return self.take_unfinished()
        if not rest or rest == self._unfinished_line_shown:
            return b""
        return self._add_prefixes(rest + b"\n")

    def _drop_old_progress_bar_states(self) -> None:
        """Drop all states of a progress bar but the latest, so that the buffer does not grow."""
        *earlier_states, current = bytes(self._unfinished_line).split(b"\r")
        earlier_states = [state for state in earlier_states if state.strip()]
        if current.strip():
            # The state may be cut off here. The next interval shows the rest.
            self._progress_bar_state = current
        elif earlier_states:
            self._progress_bar_state = earlier_states[-1]
            current = earlier_states[-1] + b"\r"
        # A carriage return stays in the buffer, to mark the line as a progress bar.
        if not current.endswith(b"\r"):
            current = b"\r" + current
        self._unfinished_line = bytearray(current)

    def _add_prefixes(self, block: bytes) -> bytes:
        """Put the prefix before each line of `block`, which ends with a line feed."""
        if b"\r" in block:
            block = b"".join(
                _apply_carriage_returns(line) + b"\n" for line in block[:-1].split(b"\n")
            )
        prefix = self._make_prefix()
        return prefix + block[:-1].replace(b"\n", b"\n" + prefix) + b"\n"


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

    def list_lines(self, count: int = 50) -> list[str]:
        """Return the last `count` lines, oldest first. Undecodable bytes become escapes."""
        raw_lines = b"".join(self._chunks).rstrip().split(b"\n")
        lines = [_apply_carriage_returns(line) for line in raw_lines]
        lines = [line for line in lines if line and not line.startswith(_C_STACK_PREFIXES)]
        return [line.decode(errors="backslashreplace") for line in lines[-count:]]


def _apply_carriage_returns(line: bytes) -> bytes:
    """Return what a terminal would finally show of a line that has carriage returns."""
    states = [state for state in line.split(b"\r") if state.strip()]
    return states[-1] if states else b""
