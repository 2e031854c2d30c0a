"""Walk through JSON of any size, and hold one value at a time.

Python's `json` parses each value, so a sample equals what `json.load` gives. This module only
steps over the brackets, commas and colons around the values. The streaming libraries that could
do that do not tell byte offsets.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from runtime.datasets.formats.lines import BLANK, LONGEST_ROW, make_encoding_error, open_text
from runtime.datasets.formats.scanning import FileScan
from runtime.errors import DatasetError

_CHUNK_CHARACTERS = 1 << 18
_TOKEN_MARGIN_CHARACTERS = 16
"""The distance from the buffer's end within which a number or an escape may be cut in two."""

_match_blank = re.compile(f"[{BLANK}]*").match
_parse_json_value = json.JSONDecoder().raw_decode


class JsonStream:
    """Reads a JSON file value by value, from its start or from a byte offset."""

    def __init__(self, scan: FileScan, start: int | None = None) -> None:
        self._scan = scan
        self._file, self._byte_offset = open_text(scan, start)
        self._encoding: str = scan.decoding["encoding"]
        self._is_at_end_of_file = False

        self._buffer = ""
        self._dropped_character_count = 0  # How many characters came before the buffer.
        self._position = 0
        self._position_of_byte_offset = (
            0  # The position in the buffer to which `_byte_offset` refers.
        )
        self._first_row = 1  # The row in which the buffer begins.
        self._first_column = 1  # The column in which the buffer begins.

        self.has_passed_line_end = False
        """Set when a line ends between two values or signs. The caller may reset it."""

    def tell(self) -> int:
        """Return the byte offset of the position."""
        try:
            passed = self._buffer[self._position_of_byte_offset : self._position].encode(
                self._encoding
            )
        except UnicodeEncodeError as error:
            row, _ = self._find_row_and_column(self._position_of_byte_offset + error.start)
            raise make_encoding_error(self._scan, row) from None
        self._byte_offset += len(passed)
        self._position_of_byte_offset = self._position
        return self._byte_offset

    def count_characters(self) -> int:
        """Return how many characters have been passed."""
        return self._dropped_character_count + self._position

    def peek(self) -> str:
        """Skip blanks and return the next character, or "" at the end of the file."""
        while True:
            blank = _match_blank(self._buffer, self._position)
            assert blank is not None
            if "\n" in blank[0] or "\r" in blank[0]:
                self.has_passed_line_end = True
            self._position = blank.end()
            if self._position < len(self._buffer):
                return self._buffer[self._position]
            if self._is_at_end_of_file:
                return ""
            self._refill_buffer()

    def read_value(self) -> Any:
        """Parse the value that `peek` has stopped at, as a whole."""
        while True:
            try:
                value, end = _parse_json_value(self._buffer, self._position)
            except json.JSONDecodeError as error:
                if self._is_at_end_of_file or not self._may_be_incomplete(error.pos):
                    raise self._make_syntax_error(error) from None
            except (ValueError, RecursionError) as error:
                raise self.make_error(f"has JSON that Python cannot read: {error}") from None
            else:
                if self._is_at_end_of_file or end + _TOKEN_MARGIN_CHARACTERS < len(self._buffer):
                    self._position = end
                    return value
            self._refill_buffer()

    def read_items(self) -> Iterator[Any]:
        """Enter the array at the position, and return an iterator over its items."""
        self._consume_punctuation("[")
        return (self.read_value() for _ in self._visit_members("]"))

    def read_remaining_values(self) -> Iterator[Any]:
        """Yield the values up to the end of the array or file, with or without commas between."""
        while (sign := self.peek()) not in ("]", ""):
            if sign == ",":
                self._position += 1
            else:
                yield self.read_value()

    def read_keys(self) -> Iterator[str]:
        """Yield the keys of the object at the position. The caller reads or skips each value."""
        self._consume_punctuation("{")
        for _ in self._visit_members("}"):
            if self.peek() != '"':
                raise self._make_unexpected_text_error("a key in double quotes")
            key = self.read_value()
            self._consume_punctuation(":")
            yield key

    def skip_value(self) -> None:
        """Check the value at the position and step over it, without holding all of it."""
        first = self.peek()
        if first == "[":
            for _ in self.read_items():
                pass
        elif first == "{":
            for _ in self.read_keys():
                self.skip_value()
        else:
            self.read_value()

    def make_error(self, problem: str) -> DatasetError:
        """Return an error about the row of the position."""
        row, _ = self._find_row_and_column(self._position)
        return self._scan.make_error(problem, row)

    def _visit_members(self, closing: str) -> Iterator[None]:
        """Stop before each member of an array or object, and step over its closing bracket."""
        if self.peek() == closing:
            self._position += 1
            return
        yield
        while self._consume_punctuation("," + closing) == ",":
            if self.peek() == closing:
                raise self.make_error(f"has a comma before {closing!r}, which JSON does not allow")
            yield

    def _consume_punctuation(self, signs: str) -> str:
        sign = self.peek()
        if not sign or sign not in signs:
            raise self._make_unexpected_text_error(" or ".join(map(repr, signs)))
        self._position += 1
        return sign

    def _may_be_incomplete(self, failure: int) -> bool:
        """Return whether parsing may have failed at this place only because the buffer ends."""
        is_near_end = failure + _TOKEN_MARGIN_CHARACTERS >= len(self._buffer)
        return is_near_end or self._is_unterminated_string(failure)

    def _is_unterminated_string(self, failure: int) -> bool:
        """Return whether an unterminated string begins here. `json` reports it at its beginning."""
        if not self._buffer.startswith('"', failure):
            return False
        try:
            _parse_json_value(self._buffer, failure)
        except json.JSONDecodeError as error:
            return error.pos == failure
        return False

    def _refill_buffer(self) -> None:
        """Drop the parsed text from the buffer, and read more of the file into it.

        The unparsed rest at least doubles, up to the size limit of a row.
        """
        held = len(self._buffer) - self._position
        if held > LONGEST_ROW + _TOKEN_MARGIN_CHARACTERS:
            raise self.make_error(
                f"has a JSON value of more than {LONGEST_ROW >> 20} MiB. If it holds many rows, "
                "save them as jsonl or as one array, as DataFrame.to_json(orient='records') does"
            )

        self.tell()
        dropped = self._position
        if self._buffer.endswith("\r", 0, dropped):
            dropped -= 1  # CRLF must stay together, to count as one line end.
        self._first_row, self._first_column = self._find_row_and_column(dropped)
        self._buffer = self._buffer[dropped:]
        self._dropped_character_count += dropped
        self._position -= dropped
        self._position_of_byte_offset = self._position

        room = LONGEST_ROW - held
        try:
            more = self._file.read(max(_CHUNK_CHARACTERS, min(held, room)))
        except UnicodeError:
            raise make_encoding_error(self._scan, self._first_row) from None
        self._buffer += more
        self._is_at_end_of_file = not more

    def _find_row_and_column(self, place: int) -> tuple[int, int]:
        """Return the row and the column of a place in the buffer."""
        before = self._buffer[:place]
        line_ends = before.count("\n")
        if "\r" in before:
            line_ends += before.count("\r") - before.count("\r\n")
        if not line_ends:
            return self._first_row, self._first_column + place
        last_line_end = max(before.rfind("\n"), before.rfind("\r"))
        return self._first_row + line_ends, place - last_line_end

    def _make_syntax_error(self, error: json.JSONDecodeError) -> DatasetError:
        row, column = self._find_row_and_column(error.pos)
        beginning = re.split(r"[\r\n]", self._buffer[self._position : self._position + 40])[0]
        problem = f"{beginning!r} is no JSON ({error.msg}: row {row}, column {column})"
        if error.pos == len(self._buffer) or self._is_unterminated_string(error.pos):
            problem += "; is the file cut off?"
        return self.make_error(problem)

    def _make_unexpected_text_error(self, expected: str) -> DatasetError:
        _, column = self._find_row_and_column(self._position)
        unexpected = self._buffer[self._position : self._position + 20]
        if not unexpected:
            return self.make_error(f"the file ends where JSON needs {expected}; is it cut off?")
        return self.make_error(
            f"has {unexpected!r} in column {column}, where JSON needs {expected}"
        )
