"""Split the rows of csv, and find a file's delimiter from its first lines."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import dropwhile
from typing import Any, NamedTuple

from runtime.datasets.formats.lines import BLANK, LONGEST_ROW

NUMBER_PATTERN = r"-?\d+([.,]\d+)?"

_PIECE_OF_TEXT_PATTERN = r"^ |[;{}]$| = "
"""This matches what a delimiter cuts out of prose or code, and no name of a column."""


class Layout(NamedTuple):
    """A way to split a file into cells."""

    delimiter: str
    width: int
    """The usual number of cells. It is 1 if all cells but the first of each row are empty."""
    rival: str | None = None
    """Another delimiter, with which the file may have been meant."""


class _Reading(NamedTuple):
    """The rows that one delimiter makes of a file's first lines."""

    delimiter: str
    rows: list[list[str]]
    is_exact: bool
    """True if a csv writer could have made them: all are equally wide, and the quotes are valid."""

    def has_width(self, width: int) -> bool:
        return self.is_exact and len(self.rows[0]) == width


def split_rows(
    lines: Iterable[str],
    delimiter: str,
    quoting: bool,
    kept_width: int | None = None,
    *,
    skips_spaces: bool = False,
) -> Iterator[list[str]]:
    """Yield the rows. Spreadsheets leave empty ones, so those need `kept_width` cells to count."""
    if csv.field_size_limit() < LONGEST_ROW:
        csv.field_size_limit(LONGEST_ROW)
    rule: Any = csv.QUOTE_MINIMAL if quoting else csv.QUOTE_NONE
    rows = csv.reader(
        lines, delimiter=delimiter, quoting=rule, skipinitialspace=skips_spaces, strict=True
    )
    for row in rows:
        if row and (len(row) == kept_width or not is_empty(row)):
            yield row


def is_empty(row: list[str]) -> bool:
    return not "".join(row).strip(BLANK)


def split_first_lines(head: Iterable[str], delimiter: str, quoting: bool) -> list[list[str]]:
    """Return the rows of a file's first lines, up to the first that cannot be split."""
    rows: list[list[str]] = []
    with suppress(csv.Error):  # The head may end within quotes.
        rows.extend(split_rows(head, delimiter, quoting))
    return rows


def detect_layout(head: list[str], candidates: str, quoting: bool, columns: list[str]) -> Layout:
    """Choose among the delimiters `candidates`. `columns` are the names that the user has given.

    An exact reading comes before the one that fits most rows. A wrong delimiter makes a row of each
    line in a quoted cell, so it often fits more rows than the right one.
    """
    readings = [_read_head(head, delimiter, quoting) for delimiter in candidates]
    tables = [reading for reading in readings if reading.is_exact and not reading.has_width(1)]
    fitting = [table for table in tables if table.has_width(len(columns))]
    layout = _choose_by_votes(fitting or tables or readings)
    if len(fitting) > 1:
        rivals = (table.delimiter for table in fitting if table.delimiter != layout.delimiter)
        return layout._replace(rival=next(rivals))
    return _prefer_single_column(layout, readings, columns) or layout


def _prefer_single_column(
    layout: Layout, readings: list[_Reading], columns: list[str]
) -> Layout | None:
    """Return the layout of one column, if `layout` would only cut that column's text."""
    (chosen,) = (reading for reading in readings if reading.delimiter == layout.delimiter)
    single_columns = [reading for reading in readings if reading.has_width(1)]
    if not single_columns or chosen.has_width(1):
        return None
    if not _is_single_column(chosen, layout.width, columns):
        return None

    def rate(reading: _Reading) -> tuple[bool, bool]:
        # After the comma, prefer a delimiter that occurs inside a cell. That cell must be quoted,
        # and the writer has probably quoted it because of this delimiter.
        is_quoted = any(reading.delimiter in cell for (cell,) in reading.rows)
        return reading.delimiter == ",", is_quoted

    best = max(single_columns, key=rate)
    if columns or layout.width == 1:
        return Layout(best.delimiter, 1)

    names, *_ = _skip_titles(chosen.rows)
    are_words = _are_words(names)
    has_commas = chosen.delimiter == ","
    if has_commas and (are_words or not _are_words(best.rows[0])):
        return None  # A faulty table is likelier than one column with a rare delimiter.
    return Layout(best.delimiter, 1, chosen.delimiter if are_words or has_commas else None)


def _are_words(names: list[str]) -> bool:
    return all(re.fullmatch(r" ?[\w.-]+", name) for name in names)


def _read_head(head: list[str], delimiter: str, quoting: bool) -> _Reading:
    # Append an empty line as a sentinel. The csv reader consumes it unless an invalid quote stops
    # it earlier.
    lines = iter([*head, ""])
    rows = split_first_lines(lines, delimiter, quoting)
    has_valid_quotes = next(lines, None) is None
    widths = set(map(len, rows))
    return _Reading(delimiter, rows, is_exact=has_valid_quotes and len(widths) == 1)


def _choose_by_votes(readings: list[_Reading]) -> Layout:
    """Return the layout that gives most rows the same number of cells, or else the first."""
    best = (0.0, 1, readings[0].delimiter)
    for delimiter, rows, _ in readings:
        widths = Counter(len(row) for row in rows if len(row) > 1)
        if not widths:
            continue
        width, count = widths.most_common(1)[0]
        fits_first_row = len(rows[0]) == width
        if fits_first_row or 2 * count > len(rows):
            votes = count + fits_first_row / 2
            has_one_column = all(map(_has_one_value, rows))
            best = max(best, (votes, 1 if has_one_column else width, delimiter))
    _, width, delimiter = best
    return Layout(delimiter, width)


def _is_single_column(reading: _Reading, width: int, columns: list[str]) -> bool:
    """Return whether a file that is valid as one column is that, and not what `reading` shows."""
    rows = reading.rows
    if len(columns) > 1 or not rows:
        return False
    if not columns and len(rows[0]) > 1:
        return False  # The header has this delimiter.
    if all(map(_has_one_value, rows)):
        # Each row has only one value, and otherwise empty cells. Still take the file for a table if
        # all rows have the same width, since a spreadsheet pads them. Do the same if the delimiter
        # is a comma, which people type at the ends of lines.
        return not reading.is_exact and reading.delimiter != ","
    if width == 1:
        return True
    if columns:
        # The user has passed one name as `columns`. Still do not take the file for a single column
        # if all its rows have the same width, or if its delimiter is a comma. The user has then
        # probably tried to select a column, which `columns=` does not do for csv.
        return not reading.is_exact and reading.delimiter != ","
    return not _is_table_below_titles(rows)


def _is_table_below_titles(rows: list[list[str]]) -> bool:
    """Return whether some titles are followed by names of columns, and by rows that fit those."""
    names, *samples = _skip_titles(rows)
    named = [name for name in names if name]
    is_counted = named == [str(number) for number in range(len(named))]
    has_numbers = any(re.fullmatch(NUMBER_PATTERN, name) for name in named)
    has_text = any(re.search(_PIECE_OF_TEXT_PATTERN, name) for name in named)
    if has_text or (has_numbers and not is_counted) or len(set(named)) < len(named):
        return False
    return not any(any(row[len(names) :]) or any(names[len(row) :]) for row in samples)


def _skip_titles(rows: list[list[str]]) -> list[list[str]]:
    """Return the rows from the first one on that has several values and is no comment."""
    table = list(dropwhile(_has_one_value, rows))
    width = len(table[-1])

    def is_title(row: list[str]) -> bool:
        return _has_one_value(row) or (row[0].lstrip().startswith("#") and len(row) != width)

    return list(dropwhile(is_title, table)) or table


def _has_one_value(row: list[str]) -> bool:
    return not any(row[1:])
