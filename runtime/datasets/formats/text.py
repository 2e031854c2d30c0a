"""Read plain text: each line that is not empty is a sample."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice

from runtime.datasets.formats.lines import BLANK, LineReader
from runtime.datasets.formats.scanning import Decoder, Decoding, FileScan


def scan(file_scan: FileScan) -> Iterator[int]:
    """Yield the byte offsets of the boundaries between the lines."""
    return _find_line_offsets(LineReader(file_scan))


def rescan(file_scan: FileScan, start: int) -> Iterator[int]:
    """Yield the end offset of each line after byte `start`."""
    return islice(_find_line_offsets(LineReader(file_scan, start)), 1, None)


def _find_line_offsets(lines: LineReader) -> Iterator[int]:
    """Yield the byte offsets around the non-empty lines."""
    # Yield a row's end offset (`mark`) only when the next row begins, since a row may go on after a
    # stray CR.
    mark = lines.end
    marked_row = 0
    for line in lines:
        if not line.strip(BLANK):
            continue
        if lines.row != marked_row:
            yield mark
        mark = lines.end
        marked_row = lines.row
    yield mark


def make_decoder(decoding: Decoding) -> Decoder:
    """Return the decoder of a line, which drops its end and the empty lines before it."""
    encoding = decoding["encoding"]

    def decode(data: bytes) -> str:
        line = data.decode(encoding).strip("\r\n")
        if "\n" in line or "\r" in line:
            line = _drop_empty_lines(line)
        if "\n" in line:
            raise ValueError("one line has become several")
        return line

    return decode


def _drop_empty_lines(text: str) -> str:
    blank_length = len(text) - len(text.lstrip(BLANK))
    indent = re.split(r"[\r\n]", text[:blank_length])[-1]
    return indent + text[blank_length:]
