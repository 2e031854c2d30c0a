"""Follow how a program redraws its output, and tell the finished lines from the open rows.

A progress bar goes back with a carriage return or a cursor movement, and writes over itself. A
`Screen` plays that through as a terminal would, but knows only rows and no columns. The rows to
which the program may still return are *open*. All others are *finished*, and are handed out once.

No program says when it has finished a row, so these rules decide:

- Plain text is finished by its line feed, together with everything above it.
- A redrawn or blank row stays open for a moment after its line feed. tqdm passes over such rows on
  its way to a nested bar, and comes back at once.
- A program that hides the cursor, as rich does, or that returns to a finished row, draws *frames*
  of several rows. The rows above the place where its next frame begins are finished.

If a rule finishes a row too early, an old state of a bar stays in the output. This module does no
I/O.

A full emulator would not do: it has a fixed width, and cannot tell when a line is finished. In
doubt a row is finished early, since that loses no text.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

LONGEST_LINE = 16 * 1024 * 1024
"""A longer line is handed out in pieces."""

TICK_INTERVAL_S = 0.1
"""How often to call `Screen.tick` while rows are open."""

_MOVE_UP_MEMORY_TICKS = 20
"""For so long after a move up, the program is expected to move up again."""
_MAX_OPEN_ROWS = 200
"""No terminal has more rows, so no program moves up further than this."""
_MAX_SHOWN_ROW_BYTES = 64 * 1024
"""A longer row is not shown until it is finished."""

_MAX_CARRIAGE_RETURNS_IN_DATA = 8
_MAX_TICKS_IN_DATA = 2
"""A line that begins as plain text may be data, such as a model's sample, of which nothing must be
dropped. It is taken for a bar only if it exceeds both limits: it has many carriage returns, and it
takes its time.
"""

_ESCAPE_SEQUENCE = re.compile(
    rb"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[ -/]*[0-~])"
)
_INCOMPLETE_SEQUENCE = re.compile(rb"\x1b(?:\[[0-?]*)?\Z")
"""Matches an escape sequence whose rest will come with the next read."""
_MAX_SEQUENCE_BYTES = 64
_CONTROL = re.compile(
    rb"""
      # Many states of a bar, which the next state replaces.
      \r (?P<old_states> (?: [^\r\n\x1b\x08]++ \r (?= [^\r\n\x1b\x08] ) ){%d,} )
      # A carriage return that does not end a line.
    | \r (?!\n)
      # Backspaces.
    | \x08 \x08*
      # A command that moves the cursor or erases, or one that shows (h) or hides (l) the cursor.
    | \x1b \[ (?: (?P<count> \d{0,4} ) (?P<command> [ABDEFGJK] ) | \?25 (?P<cursor> [hl] ) )
    """
    % _MAX_CARRIAGE_RETURNS_IN_DATA,
    re.VERBOSE,
)


def remove_escape_sequences(data: bytes) -> bytes:
    """Return `data` without colours and other commands for a terminal."""
    if b"\x1b" not in data:
        return data
    return _ESCAPE_SEQUENCE.sub(b"", data)


@dataclass
class _EditableRow:
    """One open row of the screen."""

    text: bytearray = field(default_factory=bytearray)
    is_redrawn: bool = False
    replaced_texts: list[bytes] = field(default_factory=list)
    """What carriage returns have replaced in a row that may be data."""
    tick_count: int = 0
    """The number of ticks at which the cursor has been behind text in this row."""

    def keep_text_if_data(self) -> None:
        """Remember the text that is about to be replaced, unless the row is a bar."""
        began_as_text = bool(self.replaced_texts) or not self.is_redrawn
        is_bar = (
            len(self.replaced_texts) >= _MAX_CARRIAGE_RETURNS_IN_DATA
            and self.tick_count > _MAX_TICKS_IN_DATA
        )
        if began_as_text and not is_bar:
            self.replaced_texts.append(bytes(self.text))
        else:
            self.replaced_texts.clear()

    def format(self) -> bytes:
        """Return the row as a line, without a line feed."""
        if self.replaced_texts:
            return b"\r".join([*self.replaced_texts, self.text])
        if self.is_redrawn:
            # Strip the spaces with which a progress bar covers its previous text.
            return bytes(self.text.rstrip())
        return bytes(self.text)

    def is_blank(self) -> bool:
        """Return whether a terminal would show nothing in this row."""
        return not remove_escape_sequences(bytes(self.text)).strip()


class Screen:
    """The open rows of one output stream. Methods that finish rows return them as lines."""

    def __init__(self) -> None:
        self._rows = [_EditableRow()]
        self._finished: list[bytes] = []
        self._incomplete_sequence = b""

        self._cursor = 0
        """The index of the row that the cursor is in."""
        self._top_visited_row = 0
        """The highest row in which the cursor has been since the last tick."""
        self._is_at_row_start = True
        """The next text replaces the row."""
        self._has_returned = False
        """The cursor has gone back in this row, so the next text is a redraw."""
        self._begins_frame = False
        """The cursor has gone back over its own text, and not down again since then."""
        self._last_frame_height = 0
        """The number of rows that the current frame has replaced, or 0 in the first frame."""
        self._is_cursor_hidden = False
        self._has_returned_to_finished_row = False
        self._ticks_since_move_up = _MOVE_UP_MEMORY_TICKS

    @property
    def has_open_rows(self) -> bool:
        """Return whether any output has not been handed out yet."""
        return len(self._rows) > 1 or bool(self._rows[0].text)

    @property
    def has_moved_up_lately(self) -> bool:
        """Return whether the program is likely to return to rows that it leaves."""
        return self._ticks_since_move_up < _MOVE_UP_MEMORY_TICKS

    @property
    def is_cursor_below_rows(self) -> bool:
        """Return whether the cursor is in an empty row below all open rows, as after a bar."""
        is_in_last_row = 0 < self._cursor == len(self._rows) - 1
        return is_in_last_row and self._rows[-1].is_blank() and not self._draws_frames

    @property
    def _draws_frames(self) -> bool:
        return self._is_cursor_hidden or self._has_returned_to_finished_row

    def _is_bar(self, row: _EditableRow) -> bool:
        """Return whether the program redraws this row, or is about to."""
        return row.is_redrawn or self._has_returned or self._draws_frames

    def get_unfinished_text(self) -> bytes:
        """Return the only open row if it is plain text, such as a prompt, and else b""."""
        row = self._rows[0]
        if self._is_bar(row) or len(self._rows) > 1 or len(row.text) > _MAX_SHOWN_ROW_BYTES:
            return b""
        return bytes(row.text)

    def list_bars(self) -> list[bytes]:
        """Return the open rows without the blank ones around them, unless they are plain text."""
        if self.get_unfinished_text():
            return []
        rows = [row for row in self._rows if len(row.text) <= _MAX_SHOWN_ROW_BYTES]
        filled = [index for index, row in enumerate(rows) if not row.is_blank()]
        if not filled:
            return []
        return [bytes(row.text.rstrip()) for row in rows[filled[0] : filled[-1] + 1]]

    def list_bars_of_frame(self) -> list[bytes]:
        """Return the bars, but not the ordinary lines that rich has just printed above them."""
        bars = self.list_bars()
        if self._draws_frames and self._last_frame_height:
            return bars[-self._last_frame_height :]
        return bars

    def feed(self, data: bytes) -> bytes:
        """Take more output, and return the lines that it finishes.

        The result lacks its last line feed only if that line has reached `LONGEST_LINE`.
        """
        data = self._incomplete_sequence + data
        self._incomplete_sequence = b""
        position = 0
        # Look for control characters with `in` first, which is many times faster than the regular
        # expression.
        if b"\r" in data or b"\x1b" in data or b"\b" in data:
            incomplete = _INCOMPLETE_SEQUENCE.search(data, max(0, len(data) - _MAX_SEQUENCE_BYTES))
            if incomplete:
                self._incomplete_sequence = incomplete[0]
                data = data[: incomplete.start()]
            for control in _CONTROL.finditer(data):
                self._write_lines(data[position : control.start()])
                self._apply_control(control)
                position = control.end()
        self._write_lines(data[position:])

        row = self._rows[self._cursor]
        if len(row.text) >= LONGEST_LINE:
            self._finish_rows_above_cursor()
            self._finished.append(row.format())
            self._rows[0] = _EditableRow()
        return self._take_finished()

    def tick(self) -> bytes:
        """Let time pass, and return the rows that the cursor has left for a whole tick."""
        self._ticks_since_move_up += 1
        if not self.has_moved_up_lately:
            self._has_returned_to_finished_row = False
        while len(self._rows) - 1 > self._cursor and self._rows[-1].is_blank():
            self._rows.pop()

        row = self._rows[self._cursor]
        if row.text:
            row.tick_count += 1

        # Keep a frame open while the hidden cursor is in a row with text. That is where rich leaves
        # the cursor between two frames.
        rests_in_frame = self._is_cursor_hidden and bool(row.text)
        # Also keep the rows open if the cursor has recently moved up. On a busy host, tqdm may be
        # delayed while its cursor is in a nested bar.
        is_in_nested_bar = self.has_moved_up_lately and not row.is_blank()
        if not (rests_in_frame or is_in_nested_bar or self._has_returned_to_finished_row):
            self._finish_rows(self._top_visited_row)
        self._top_visited_row = self._cursor
        return self._take_finished()

    def finish_passed_rows(self) -> bytes:
        """Finish the rows above the cursor without waiting for a tick, and return them.

        Call this when the program has gone on to print elsewhere. In the middle of a redraw, it
        finishes nothing.
        """
        if self.is_cursor_below_rows:
            self._finish_rows_above_cursor()
        return self._take_finished()

    def end(self) -> bytes:
        """Finish and return all open rows. Plain text without a line feed gets none."""
        self._write_text(self._incomplete_sequence)
        self._incomplete_sequence = b""
        last_row = self._rows[self._cursor]
        is_bar = self._is_bar(last_row)
        self._finish_rows_above_cursor()
        if len(self._rows) == 1 and not is_bar:
            self._finished.append(last_row.format())
        else:
            rows = [row for row in self._rows if row.replaced_texts or not row.is_blank()]
            self._finished += [row.format() + b"\n" for row in rows]
        self._rows = [_EditableRow()]
        return self._take_finished()

    # Text

    def _write_lines(self, data: bytes) -> None:
        """Write text that has no other control characters than line ends."""
        position = 0
        while (line_end := data.find(b"\n", position)) >= 0:
            self._write_text(data[position:line_end])
            self._apply_line_feed()
            position = line_end + 1
            if len(self._rows) == 1 and not self._draws_frames:
                position = self._finish_plain_lines(data, position)
        self._write_text(data[position:])

    def _finish_plain_lines(self, data: bytes, start: int) -> int:
        """Finish the lines from `start` on all at once, and return where the rest begins.

        Blank lines at the end are left, since they may be the way to a nested bar.
        """
        end = data.rfind(b"\n") + 1
        while end > start and data.endswith(b"\n\n", 0, end):
            end -= 1
        self._finished.append(data[start:end])
        return end

    def _write_text(self, text: bytes) -> None:
        """Write text without a line feed at the cursor."""
        if not text:
            return
        row = self._rows[self._cursor]
        if self._is_at_row_start and remove_escape_sequences(text).strip(b"\r"):
            self._begin_row(row)
        row.text += text

    def _begin_row(self, row: _EditableRow) -> None:
        """Make room for text at the start of the cursor's row, and finish the rows that it ends."""
        if not self._has_returned:
            row.replaced_texts.clear()
        elif not row.is_blank():
            row.keep_text_if_data()
        # Keep a row that has only escape sequences, since a colour there is meant for the new text.
        if remove_escape_sequences(bytes(row.text)):
            row.text.clear()
        row.is_redrawn = self._has_returned or self._draws_frames

        is_new_frame = self._draws_frames and self._begins_frame
        if is_new_frame or not row.is_redrawn:
            self._finish_rows_above_cursor()
        if is_new_frame:
            self._last_frame_height = len(self._rows)
        self._is_at_row_start = False
        self._has_returned = False
        self._begins_frame = False

    def _apply_line_feed(self) -> None:
        """Move down a row. Plain text is finished by that, and a redrawn row stays open."""
        row = self._rows[self._cursor]
        is_plain_text = bool(row.text) and not row.is_redrawn
        if is_plain_text and self._has_returned:
            row.text += b"\r"  # This is a Windows line end that has come in two pieces.
        self._move_down(1)
        if is_plain_text and not self._draws_frames:
            self._finish_rows_above_cursor()

    # Control characters

    def _apply_control(self, control: re.Match[bytes]) -> None:
        """Carry out one match of `_CONTROL`."""
        if control[0].startswith(b"\r"):
            self._return_to_row_start()
            if control["old_states"]:
                self._skip_old_states(control["old_states"])
        elif control[0].startswith(b"\b"):
            self._delete_characters(len(control[0]))
        elif control["cursor"]:
            self._is_cursor_hidden = control["cursor"] == b"l"
            self._last_frame_height = 0
        else:
            self._apply_command(control["command"], int(control["count"] or 0))

    def _apply_command(self, command: bytes, count: int) -> None:
        """Carry out an escape sequence that moves the cursor or erases."""
        match command:
            case b"A" | b"F":  # Up.
                self._move_up(max(1, count))
            case b"B" | b"E":  # Down.
                self._move_down(min(max(1, count), _MAX_OPEN_ROWS))
            case b"D":  # Left.
                self._delete_characters(max(1, count))
            case b"G" if count <= 1:  # To the first column.
                self._return_to_row_start()
            case b"K" if count:  # Erase the row up to the cursor, or all of it.
                if not self._rows[self._cursor].text and self._cursor == len(self._rows) - 1:
                    # rich means to erase its last frame, but somebody else has printed a line
                    # after that. Erasing the rows above would lose the line.
                    self._finish_rows_above_cursor()
                self._return_to_row_start()
                self._erase_row()
            case b"K" if self._is_at_row_start and not self._rows[self._cursor].is_blank():
                self._erase_row()  # The command erases from the cursor to the row's end.
            case b"J" if not count:  # Erase from the cursor to the screen's end.
                del self._rows[self._cursor + 1 :]
                self._apply_command(b"K", 0)

    def _skip_old_states(self, states: bytes) -> None:
        """Pass over texts that each end with a carriage return, faster than one by one."""
        first_state, _, other_states = states.removesuffix(b"\r").partition(b"\r")
        self._write_text(first_state)
        row = self._rows[self._cursor]
        if row.replaced_texts:
            row.replaced_texts += [bytes(row.text), *other_states.split(b"\r")]
        row.text.clear()
        self._return_to_row_start()

    def _return_to_row_start(self) -> None:
        if not self._is_at_row_start:
            self._begins_frame = True
        self._is_at_row_start = True
        self._has_returned = True

    def _erase_row(self) -> None:
        self._rows[self._cursor] = _EditableRow(is_redrawn=True)

    def _delete_characters(self, count: int) -> None:
        """Move the cursor to the left. A program does that to replace what it passes."""
        row = self._rows[self._cursor]
        if self._is_at_row_start:
            return
        text = row.text.decode(errors="surrogateescape")
        if count >= len(text):
            self._return_to_row_start()
        else:
            row.text = bytearray(text[:-count].encode(errors="surrogateescape"))
        row.is_redrawn = True

    def _move_up(self, count: int) -> None:
        missing_count = min(count - self._cursor, _MAX_OPEN_ROWS - len(self._rows))
        if missing_count > 0:
            # The program moves up into rows that we have already finished. Insert empty rows to
            # stand for them.
            self._rows[:0] = [_EditableRow(is_redrawn=True) for _ in range(missing_count)]
            self._has_returned_to_finished_row = True
        self._ticks_since_move_up = 0
        self._cursor = max(0, self._cursor - count)
        self._top_visited_row = min(self._top_visited_row, self._cursor)
        self._is_at_row_start = True
        self._has_returned = False
        self._begins_frame = True

    def _move_down(self, count: int) -> None:
        self._cursor += count
        while len(self._rows) <= self._cursor:
            self._rows.append(_EditableRow())
        if self._cursor > _MAX_OPEN_ROWS:
            self._finish_rows(self._cursor - _MAX_OPEN_ROWS)
        self._is_at_row_start = True
        self._has_returned = False
        self._begins_frame = False

    # Finishing

    def _finish_rows_above_cursor(self) -> None:
        self._finish_rows(self._cursor)

    def _finish_rows(self, count: int) -> None:
        """Turn the first `count` rows, which must be above the cursor, into lines."""
        self._finished += [row.format() + b"\n" for row in self._rows[:count]]
        del self._rows[:count]
        self._cursor -= count
        self._top_visited_row = max(0, self._top_visited_row - count)

    def _take_finished(self) -> bytes:
        lines = b"".join(self._finished)
        self._finished.clear()
        return lines
