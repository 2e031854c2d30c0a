"""Draws the progress bars of all workers below the other output of a terminal. It does no I/O.

The cursor rests in a row of its own, between the last line and the bars:

    [trainer 0] loss 0.31
    [trainer 0] Go on? _              <- empty, unless a worker has printed a prompt
    [trainer 0] 40%|####      |

So erasing never has to count rows, and cannot hit a line after the terminal has been resized. And
a redraw leaves alone what others have written at the cursor, such as pdb or the user who types.
"""

from __future__ import annotations

from runtime.base.text.phrases import format_count
from runtime.processes.stdio.lines import RESET_STYLE
from runtime.processes.stdio.ptys import TerminalSize
from runtime.processes.stdio.records import OpenRows, StreamId

_SAVE_CURSOR = b"\x1b7"
_RESTORE_CURSOR = b"\x1b8"
_DOWN_OR_SCROLL = b"\x1bD"
_TO_NEXT_ROW = b"\r\x1b[B"
_WRAPPING_OFF = b"\x1b[?7l"
_WRAPPING_ON = b"\x1b[?7h"
# Write a space before erasing, to move the cursor away from the screen's corner. There, tmux would
# take the erasing for a "clear screen", and save the bars to its history each time.
_ERASE_AFTER_CURSOR = _SAVE_CURSOR + b" \x1b[J" + _RESTORE_CURSOR

_MIN_HEIGHT = 2
_ROWS_LEFT_FOR_LINES = 4


class BarArea:
    """The open rows of all streams. `erase` and `draw` return bytes for the terminal."""

    def __init__(self) -> None:
        self._open_rows: dict[StreamId, OpenRows] = {}
        self._drawn_prompt = b""
        self.is_drawn = False
        self.is_outdated = False
        """The terminal does not show the current rows."""

    def update(self, open_rows: OpenRows) -> None:
        """Replace the rows of one stream."""
        if open_rows.rows:
            self._open_rows[open_rows.stream] = open_rows
        else:
            self._open_rows.pop(open_rows.stream, None)
        if open_rows.was_answered:
            self._drawn_prompt = b""
        self.is_outdated = True

    def erase(self) -> bytes:
        """Take the area off the screen, so that lines can be written in its place."""
        if not self.is_drawn:
            return b""
        to_start = b"\r" if self._drawn_prompt else b""
        self._drawn_prompt = b""
        self.is_drawn = False
        self.is_outdated = True
        return to_start + _ERASE_AFTER_CURSOR

    def draw(self, size: TerminalSize) -> bytes:
        """Draw the current rows over the earlier ones. Rows that are too wide are cut off."""
        prompt, bars = self._choose_rows()
        if prompt and prompt == self._drawn_prompt:
            # Do not redraw an unchanged prompt, since the user may have typed behind it.
            drawing = _ERASE_AFTER_CURSOR
        else:
            drawing = self.erase()
            if prompt:
                drawing += _cut_off_at_margin(prompt)
        if bars:
            drawing += _draw_below_cursor(_limit_height(bars, size))

        self._drawn_prompt = prompt
        self.is_drawn = bool(prompt or bars)
        self.is_outdated = False
        return drawing

    def _choose_rows(self) -> tuple[bytes, list[bytes]]:
        """Return the text for the cursor's row, and the rows for the place below it."""
        streams = [self._open_rows[stream] for stream in sorted(self._open_rows)]
        prompts = [each for each in streams if each.is_prompt]
        prompt = b""
        if prompts:
            # Show the prompt of the lowest rank, since it is usually rank 0 that reads the user's
            # input.
            asking = min(prompts, key=lambda each: each.stream.rank)
            streams.remove(asking)
            prompt = asking.rows[0]
        return prompt, [row for each in streams for row in each.rows]


def _limit_height(rows: list[bytes], size: TerminalSize) -> list[bytes]:
    """Return as many of `rows` as fit the terminal, and then a row that counts the others."""
    height = max(_MIN_HEIGHT, size.rows - _ROWS_LEFT_FOR_LINES)
    if len(rows) <= height:
        return rows
    shown_rows = rows[: height - 1]
    hidden_rows = format_count(len(rows) - len(shown_rows), "more row")
    return [*shown_rows, f"... and {hidden_rows}".encode()]


def _draw_below_cursor(rows: list[bytes]) -> bytes:
    """Return the bytes that draw `rows`, and leave the cursor in its place in the text."""
    # Scroll to make room before saving the cursor's position. A saved position does not move with
    # the text when the terminal scrolls.
    making_room = _DOWN_OR_SCROLL * len(rows) + b"\x1b[%dA" % len(rows)
    drawing = b"".join(_TO_NEXT_ROW + _cut_off_at_margin(row) for row in rows)
    return making_room + _SAVE_CURSOR + drawing + _RESTORE_CURSOR


def _cut_off_at_margin(row: bytes) -> bytes:
    """Return the bytes that write `row` in one row of the terminal, however wide it is."""
    return _WRAPPING_OFF + row + RESET_STYLE + _WRAPPING_ON
