"""Scan ordinary JSON Lines quickly, by checking each line without building its value.

This module refuses nothing. It leaves a file with any other line to `JsonStream`, which is several
times slower, but reads all layouts and words all errors.

From Python 3.14 on, msgspec can follow deeper nesting than `json`. So a row with tens of thousands
of levels may pass this scan, and then raises `RecursionError` when it is read.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from io import BytesIO
from itertools import islice

import msgspec

from runtime.datasets.formats.lines import LONGEST_ROW
from runtime.datasets.formats.scanning import FileScan

_CHUNK_BYTES = 256 << 10
_JSON_WHITESPACE = b" \t\r\n"
_DIGIT_SEARCH_STRIDE = 61
"""A prime stride does not keep hitting the digits in a list of equally wide numbers."""
_DIGITS_TO_ZEROS = bytes.maketrans(b"123456789", b"000000000")

_check_syntax = msgspec.json.Decoder(msgspec.Raw).decode


def scan_lines(file_scan: FileScan, start: int, slow_scan: Iterator[int]) -> Iterator[int]:
    """Yield the end offset of each value after byte `start`, exactly as `slow_scan` would.

    `slow_scan` must not have begun. It runs only if a line is not one JSON value in UTF-8.
    """
    count = 0
    if file_scan.decoding["encoding"] == "utf-8":
        file = file_scan.file
        file.seek(start)
        while chunk := file.read(_CHUNK_BYTES) + file.readline(LONGEST_ROW):
            ends = _find_value_ends(chunk, start)
            if ends is None:
                break
            yield from ends
            count += len(ends)
            start += len(chunk)
        else:
            return
    # Run the slow scan from the beginning, and skip the offsets that were yielded already. It has
    # to see all rows to get the row numbers in its messages right.
    yield from islice(slow_scan, count, None)


def _find_value_ends(chunk: bytes, offset: int) -> list[int] | None:
    """Return the end offsets of the lines' values, or None if a line is not one valid value."""
    if len(chunk) >= LONGEST_ROW:
        return None  # The last line may be incomplete.
    check = _parse_value if _may_have_huge_integer(chunk) else _check_syntax
    ends = []
    try:
        if not chunk.isascii():
            chunk.decode()  # msgspec does not check the encoding of the strings that it skips.
        for line in BytesIO(chunk):
            if value := line.rstrip(_JSON_WHITESPACE):
                try:
                    check(value)
                except msgspec.DecodeError:
                    _parse_value(value)  # Python also takes NaN, and half of a surrogate pair.
                ends.append(offset + len(value))
            offset += len(line)
    except (ValueError, RecursionError):
        return None
    return ends


def _parse_value(value: bytes) -> None:
    json.loads(value.decode())


def _may_have_huge_integer(chunk: bytes) -> bool:
    """Return whether `chunk` may have more digits in a row than Python converts to an integer.

    Such an integer has valid syntax, but cannot be read. Searching every byte would cost more than
    the whole scan, and so long a run of digits also shows in bytes that are evenly spaced.
    """
    max_digits = sys.get_int_max_str_digits()
    if not max_digits:
        return False
    run_of_digits = b"0" * (max_digits // _DIGIT_SEARCH_STRIDE)
    return run_of_digits in chunk[::_DIGIT_SEARCH_STRIDE].translate(_DIGITS_TO_ZEROS)
