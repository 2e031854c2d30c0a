"""Draws the progress bars of all workers below the other output of a terminal. It does no I/O.

Between two drawings the cursor rests at the area's top left, so erasing never has to count rows.
That keeps it from erasing anything else when the terminal has been resized, when the user has
pressed Enter, or when another program has printed a line.
"""

from __future__ import annotations

from runtime.base.phrases import format_count
from runtime.processes.ptys import TerminalSize
from runtime.processes.streams import OpenRows, StreamId

# The space moves the cursor away from the screen's corner. There, tmux would take the erasing for
# a "clear screen", and save the bars to its history each time.
_ERASE_FROM_THIS_ROW_DOWN = b"\r \x1b[J\r"
_WRAPPING_OFF = b"\x1b[?7l"
_WRAPPING_ON = b"\x1b[?7h"
_RESET_STYLE = b"\x1b[0m"
_MIN_HEIGHT = 2
_ROWS_LEFT_FOR_LINES = 4


class BarArea:
    """The open rows of all streams. `erase` and `draw` return bytes for the terminal."""

    def __init__(self) -> None:
        self._open_rows: dict[StreamId, OpenRows] = {}
        self.is_drawn = False
        self.is_outdated = False
        """The terminal does not show the current rows."""

    def update(self, open_rows: OpenRows) -> None:
        """Replace the rows of one stream."""
        if open_rows.rows:
            self._open_rows[open_rows.stream] = open_rows
        else:
            self._open_rows.pop(open_rows.stream, None)
        self.is_outdated = True

    def erase(self) -> bytes:
        """Take the area off the screen, so that lines can be written in its place."""
        if not self.is_drawn:
            return b""
        self.is_drawn = False
        self.is_outdated = True
        return _ERASE_FROM_THIS_ROW_DOWN

    def draw(self, size: TerminalSize) -> bytes:
        """Draw the current rows over the earlier ones. Rows that are too wide are cut off."""
        erasing = self.erase()
        self.is_outdated = False
        streams = [self._open_rows[stream] for stream in sorted(self._open_rows)]
        rows = [row for stream in streams for row in stream.rows]
        if not rows:
            return erasing
        self.is_drawn = True

        height = max(_MIN_HEIGHT, size.rows - _ROWS_LEFT_FOR_LINES)
        if len(rows) > height:
            hidden_rows = format_count(len(rows) - height + 1, "more row")
            rows[height - 1 :] = [f"... and {hidden_rows}".encode()]
        drawing = b"\n".join(row + _RESET_STYLE for row in rows)

        if len(rows) > 1:
            drawing += b"\r\x1b[%dA" % (len(rows) - 1)
        elif not streams[0].is_prompt:
            drawing += b"\r"
        return erasing + _WRAPPING_OFF + drawing + _WRAPPING_ON
