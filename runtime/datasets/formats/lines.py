"""Read text with any line ends, and keep count of rows and bytes."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator

from runtime.datasets.formats.scanning import FileScan
from runtime.errors import DatasetError

LONGEST_ROW = 64 << 20

BLANK = " \t\r\n\ufeff\x1a\xa0"
"""The characters that count as blank: white space, the byte order mark and DOS's end mark."""

_LINE_END_DETECTION_BYTES = 1 << 16
_ENCODING_ADVICE = "save it as UTF-8, or register it with encoding=, such as 'cp1252' or 'utf-16'"


class _BorrowedText(io.TextIOWrapper):
    """A text view of a binary file that stays open when the view is closed."""

    def close(self) -> None:
        """Leave the file open."""


def open_text(scan: FileScan, start: int | None) -> tuple[io.TextIOWrapper, int]:
    """Open the file as text at byte `start`, or at its beginning. Return the text and its offset.

    Wrong bytes become surrogates, so they fail when their row is encoded again to measure it.
    """
    if start is None:
        scan.decoding["encoding"], start = _read_byte_order_mark(scan)
    scan.file.seek(start)
    return _BorrowedText(scan.file, scan.decoding["encoding"], "surrogateescape", newline=""), start


def _read_byte_order_mark(scan: FileScan) -> tuple[str, int]:
    """Return the codec for `encoding=` or UTF-8, and the length of the file's byte order mark.

    Rows are decoded one by one, so the codec must neither expect nor write such a mark.
    """
    head = scan.read_head(4)
    if head.startswith(codecs.BOM_UTF8):
        return "utf-8", len(codecs.BOM_UTF8)

    encoding = codecs.lookup(scan.decoding.get("encoding") or "utf-8").name.removesuffix("-sig")
    if not encoding.startswith(("utf-16", "utf-32")):
        # Refuse wide characters here, since a parser would only report them as wrong syntax.
        if b"\0" in head or head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            raise scan.make_error(f"is not {encoding}; {_ENCODING_ADVICE}", 1)
        return encoding, 0

    has_byte_order = encoding.endswith(("-le", "-be"))
    byte_orders = [encoding] if has_byte_order else [f"{encoding}-le", f"{encoding}-be"]
    for codec in byte_orders:
        mark = "\ufeff".encode(codec)
        if head.startswith(mark):
            return codec, len(mark)
    return byte_orders[0], 0


def _detect_cr_line_ends(scan: FileScan) -> bool:
    """Return whether most lines at the file's beginning end with a CR alone."""
    encoding, _ = _read_byte_order_mark(scan)
    head = scan.read_head(_LINE_END_DETECTION_BYTES).decode(encoding, "replace")
    lone_returns = len(re.findall(r"\r(?![\r\n])", head))
    return lone_returns > head.count("\n")


def make_encoding_error(scan: FileScan, row: int) -> DatasetError:
    """Return the error for a row that is not in the file's encoding."""
    return scan.make_error(f"is not {scan.decoding['encoding']}; {_ENCODING_ADVICE}", row)


class LineReader:
    """The lines of a file with their ends, split at LF, CRLF and CR.

    `row` is the number of the line that was given last, and `end` the offset after it. In a file
    whose lines end with LF, the parts around a stray CR have the same `row`, as in an editor.
    """

    def __init__(self, scan: FileScan, start: int | None = None) -> None:
        if start is None:
            scan.decoding["ends_with_cr"] = scan.decoding.get(
                "split_at_cr", _detect_cr_line_ends(scan)
            )
        self.ends_with_cr: bool = scan.decoding["ends_with_cr"]
        self._scan = scan
        self._text, self.end = open_text(scan, start)
        self.row = 0

    def __iter__(self) -> Iterator[str]:
        encoding = self._scan.decoding["encoding"]
        next_row = self.row + 1
        try:
            while line := self._text.readline(LONGEST_ROW):
                self.row = next_row
                self.end += len(line.encode(encoding))
                if "\0" in line:
                    raise self.make_error(f"has zero bytes. If it is text, {_ENCODING_ADVICE}")
                if len(line) == LONGEST_ROW:
                    raise self.make_error(f"has more than {LONGEST_ROW >> 20} MiB; is this text?")
                if self.ends_with_cr or line[-1] == "\n":
                    next_row += 1
                yield line
        except UnicodeError:
            raise make_encoding_error(self._scan, next_row) from None

    def make_error(self, problem: str) -> DatasetError:
        """Return an error about the line that was given last."""
        return self._scan.make_error(problem, self.row)
