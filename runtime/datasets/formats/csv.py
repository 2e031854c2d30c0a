"""Read csv and tsv as people and spreadsheets save them. Python's `csv` splits the rows."""

from __future__ import annotations

import csv
import io
import re
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import islice
from typing import Any

from runtime.datasets.formats.lines import BLANK, LONGEST_ROW, LineReader
from runtime.datasets.formats.scanning import Decoder, Decoding, FileScan
from runtime.errors import DatasetError

_INSPECTED_LINE_COUNT = 200
_MAX_TITLE_ROWS = 20
_NUMBER_PATTERN = r"-?\d+([.,]\d+)?"
_MISSING_HEADER_ADVICE = "register with columns=[...]"


class _QuoteError(Exception):
    """The quotes of the row that begins at `row` break the rules of csv."""

    def __init__(self, reason: str, row: int) -> None:
        super().__init__(reason)
        self.row = row


def scan(file_scan: FileScan) -> Iterator[int]:
    """Yield the byte offsets of the row boundaries, and record delimiter, quoting and columns."""
    quoting = file_scan.decoding.get("quoting")
    table = _CsvScanner(file_scan, quoting=quoting is not False)
    may_fall_back = quoting is None and table.delimiter == "\t"
    try:
        # While the file may have to be read again, no mark can be given out.
        yield from array("q", table.scan()) if may_fall_back else table.scan()
    except _QuoteError as error:
        refusal = file_scan.make_error(
            f'has a quote that is not closed, or text after it ({error}); within quotes write "". '
            "If quotes mean nothing in this file, register it with quoting=False",
            error.row,
        )
        if not may_fall_back:
            raise refusal from None
        doubt = (
            "has a quote that csv does not allow, so all quotes of this file are read as text. "
            "quoting=False confirms that"
        )
        file_scan.forget_warnings()
        file_scan.warn("quoting", doubt, error.row)
        table = _CsvScanner(file_scan, quoting=False)
        try:
            yield from table.scan()
        except DatasetError:
            raise refusal from None
    file_scan.decoding.update(
        delimiter=table.delimiter, quoting=table.quoting, columns=table.columns
    )


def rescan(file_scan: FileScan, start: int) -> Iterator[int]:
    """Yield the end offset of each row after byte `start`."""
    lines = LineReader(file_scan, start)
    try:
        for _ in _split_rows(lines, file_scan.decoding["delimiter"], file_scan.decoding["quoting"]):
            yield lines.end
    except csv.Error as error:
        raise lines.make_error(str(error)) from None


def make_decoder(decoding: Decoding) -> Decoder:
    """Return the decoder of a row. Of the columns without a name, only the first is kept."""
    encoding = decoding["encoding"]
    columns = decoding["columns"]
    kept = [(number, name) for number, name in enumerate(columns) if name or number == 0]

    def decode(data: bytes) -> dict[str, str]:
        lines = io.StringIO(data.decode(encoding), newline="")
        try:
            (row,) = _split_rows(lines, decoding["delimiter"], decoding["quoting"])
        except csv.Error as error:
            raise ValueError(str(error)) from None
        return {name: row[number] for number, name in kept if number < len(row)}

    return decode


def _split_rows(lines: Iterable[str], delimiter: str, quoting: bool) -> Iterator[list[str]]:
    """Yield the rows, without the empty ones that spreadsheets leave."""
    if csv.field_size_limit() < LONGEST_ROW:
        csv.field_size_limit(LONGEST_ROW)
    rule: Any = csv.QUOTE_MINIMAL if quoting else csv.QUOTE_NONE
    for row in csv.reader(lines, delimiter=delimiter, quoting=rule, strict=True):
        if "".join(row).strip(BLANK):
            yield row


def _split_first_lines(head: list[str], delimiter: str, quoting: bool) -> list[list[str]]:
    rows: list[list[str]] = []
    with suppress(csv.Error):  # The head may end within quotes.
        rows.extend(_split_rows(head, delimiter, quoting))
    return rows


def _detect_delimiter(head: list[str], candidates: str, quoting: bool) -> tuple[str, int]:
    """Return the delimiter that gives most rows the same number of cells, and that number.

    The number is 1 if all cells but the first of each row are empty.
    """
    best = (0.0, 1, candidates[0])
    for delimiter in candidates:
        rows = _split_first_lines(head, delimiter, quoting)
        widths = Counter(len(row) for row in rows if len(row) > 1)
        if not widths:
            continue
        width, count = widths.most_common(1)[0]
        fits_first_row = len(rows[0]) == width
        if fits_first_row or 2 * count > len(rows):
            votes = count + fits_first_row / 2
            has_one_column = not any(any(row[1:]) for row in rows)
            best = max(best, (votes, 1 if has_one_column else width, delimiter))
    _, width, delimiter = best
    return delimiter, width


class _CsvScanner:
    """One attempt to scan a csv file, with quotes either interpreted or taken as text."""

    def __init__(self, file_scan: FileScan, *, quoting: bool) -> None:
        self._scan = file_scan
        self.quoting = quoting
        self.columns: list[str] = list(file_scan.decoding.get("columns") or ())
        self._has_explicit_columns = bool(self.columns)

        # Excel reads a first line such as "sep=;" as the delimiter.
        head = list(islice(LineReader(file_scan), _INSPECTED_LINE_COUNT))
        announced = re.fullmatch(r'"?sep=(.)"?[\r\n]*', "".join(head[:1]), re.IGNORECASE)
        self._skipped_line_count = 1 if announced else 0
        self._first_lines = head[self._skipped_line_count :]

        if file_scan.decoding.get("delimiter"):
            candidates = file_scan.decoding["delimiter"]
        elif announced:
            candidates = announced[1]
        else:
            candidates = "\t" if file_scan.has_ending(".tsv") else ",;\t|"
        self.delimiter, self._usual_cell_count = _detect_delimiter(
            self._first_lines, candidates, quoting
        )

        self._lines = LineReader(file_scan)
        self._row_lines: list[str] = []  # The lines of the row that is being read,
        self._row_start_line = 1  # and the number of the first of them.
        self._previous_row_end_line = 0

    def scan(self) -> Iterator[int]:
        """Find the columns, check each row, and yield the byte offsets of the row boundaries."""
        lines = iter(self._lines)
        for _ in range(self._skipped_line_count):
            next(lines)
        rows = _split_rows(self._track_row_lines(lines), self.delimiter, self.quoting)
        try:
            self.columns = self.columns or self._read_column_names(rows)
            self._row_lines.clear()
            yield self._lines.end

            unnamed = [number for number, name in enumerate(self.columns) if number and not name]
            for number, row in enumerate(rows):
                self._warn_of_stray_quote_or_cr()
                self._check_cells(row, unnamed, is_first=number == 0)
                self._previous_row_end_line = self._lines.row
                self._row_lines.clear()
                yield self._lines.end
        except csv.Error as error:
            raise _QuoteError(str(error), self._row_start_line) from None

    def _track_row_lines(self, lines: Iterator[str]) -> Iterator[str]:
        for line in lines:
            if not self._row_lines:
                self._row_start_line = self._lines.row
            if line.strip(BLANK):
                self._row_lines.append(line)
            yield line

    def _warn_of_stray_quote_or_cr(self) -> None:
        """Warn if a stray quote may have joined rows, or a stray CR may have split one."""
        if self._has_stray_carriage_return():
            doubt = "has a carriage return, which ends a row here; if it is text, put it in quotes"
            self._scan.warn("line ends", doubt, self._lines.row)

        if len(self._row_lines) < 2 or "quoting" in self._scan.decoding:
            return
        if self._lines_look_like_rows():
            doubt = (
                f"a quote makes one sample of all lines up to row {self._lines.row}, though they "
                "look like rows of their own. If quotes mean nothing in this file, register it "
                "with quoting=False; quoting=True confirms this reading"
            )
            self._scan.warn("joined rows", doubt, self._row_start_line)

    def _lines_look_like_rows(self) -> bool:
        """Return whether the lines of the current row could be rows of their own."""
        if self.delimiter != ",":
            outer_lines = (self._row_lines[0], self._row_lines[-1])
            return all(line.count(self.delimiter) >= len(self.columns) - 1 for line in outer_lines)

        # Prose has commas, too. So each line must also have a number or a label in one column.
        if any(line.count(",") != len(self.columns) - 1 for line in self._row_lines):
            return False
        rows = [line.strip(BLANK).split(",") for line in self._row_lines]
        for number, cells in enumerate(zip(*rows, strict=True)):
            are_numbers = all(re.fullmatch(_NUMBER_PATTERN, cell) for cell in cells)
            are_labels = all((number, cell) in self._cells_of_first_rows for cell in cells)
            if are_numbers or are_labels:
                return True
        return False

    @cached_property
    def _cells_of_first_rows(self) -> set[tuple[int, str]]:
        """Return the filled cells of the first rows, each with the number of its column."""
        rows = _split_first_lines(self._first_lines, self.delimiter, self.quoting)
        return {(number, cell) for row in rows for number, cell in enumerate(row) if cell}

    def _has_stray_carriage_return(self) -> bool:
        # Some programs end each line with CR CR LF, so the file's first line sets the rule.
        ends_with_cr = self._lines.ends_with_cr or self._first_lines[0].endswith("\r")
        return not ends_with_cr and self._row_lines[-1].endswith("\r")

    def _check_cells(self, row: list[str], unnamed: list[int], *, is_first: bool) -> None:
        """Refuse a row that repeats the names of the columns, or whose cells do not fit them."""
        columns = self.columns
        if row == columns and (len(row) > 1 or (is_first and self._has_explicit_columns)):
            advice = ", or leave columns= out" if self._has_explicit_columns else ""
            raise self._lines.make_error(f"has the names of the columns: remove the row{advice}")

        if any(row[number].strip(BLANK) for number in unnamed if number < len(row)):
            raise self._lines.make_error(
                f"has a value in a column without a name: {columns!s:.100}. "
                "If that is a title, remove it"
            )

        if any(row[len(columns) :]) or any(columns[len(row) :]):
            if (
                self._has_stray_carriage_return()
                or self._row_start_line == self._previous_row_end_line
            ):
                advice = "A carriage return splits this row; text with one goes in quotes"
            elif len(self._row_lines) > 1:
                advice = f"A quote in row {self._row_start_line} goes on to here; see quoting=False"
            else:
                advice = f"Text with {self.delimiter!r} goes in quotes; delimiter= chooses another"
            raise self._lines.make_error(
                f"has {len(row)} cells, but there are {len(columns)} columns: {columns!s:.100}. "
                + advice
            )

    def _read_column_names(self, rows: Iterator[list[str]]) -> list[str]:
        """Skip any title rows above the header, and return the names of the columns."""
        for titles, row in enumerate(islice(rows, _MAX_TITLE_ROWS + 1)):
            names = [cell.strip(BLANK) for cell in row]
            is_alone = self._usual_cell_count > 1 and not any(names[1:])
            is_comment = names[0].startswith("#") and len(names) != self._usual_cell_count
            if is_alone or is_comment:
                doubt = (
                    f"{names[0]!r:.60} is taken for a title, and left out; "
                    "if it names the only column, give delimiter="
                )
                self._scan.warn(f"title {titles}", doubt, self._lines.row)
                continue

            is_prose = titles > 0 and any(cell.startswith(" ") for cell in row)
            if is_prose or names[0].startswith('{"'):
                raise self._lines.make_error(
                    f"{row!s:.80} are no names of columns. "
                    "For one column, or JSON, give delimiter= or another format"
                )
            self._check_column_names(names)
            return names

        if self._usual_cell_count > 1 or next(rows, None):
            raise self._lines.make_error(
                f"no row up to here names the columns; {_MISSING_HEADER_ADVICE}"
            )
        return []

    def _check_column_names(self, names: list[str]) -> None:
        """Refuse a header row that is clearly data, and warn of one that may be data."""
        named = [name for name in names if name]
        has_numbers = any(re.fullmatch(_NUMBER_PATTERN, name) for name in named)
        is_counted = named == [str(number) for number in range(len(named))]  # pandas does this.
        if (has_numbers and not is_counted) or len(set(named)) < len(named):
            raise self._lines.make_error(
                f"{names!s:.100} has numbers, or a name twice: is it the names of the columns? "
                f"Rename them; for a file without names, {_MISSING_HEADER_ADVICE}"
            )

        if self._usual_cell_count == 1 and not re.fullmatch(r"[\w.-]+", names[0]):
            doubt = (
                f"{names[0]!r:.60} is taken for the name of the only column. "
                f"If it is a title, remove it; if it is a sample, {_MISSING_HEADER_ADVICE}"
            )
            self._scan.warn("names", doubt, self._lines.row)
        elif self._usual_cell_count > 1 and self._header_looks_like_sample(names):
            doubt = (
                f"{names!s:.100} is taken for the names of the columns, but looks like a sample. "
                f"If it is one, {_MISSING_HEADER_ADVICE}"
            )
            self._scan.warn("names", doubt, self._lines.row)

    def _header_looks_like_sample(self, names: list[str]) -> bool:
        """Return whether a column's name looks like data: it is a sentence, or recurs below."""
        if any(len(name.split()) > 4 or re.search(r"\w{3}[.!?]$|[。！？]", name) for name in names):
            return True
        rows = _split_first_lines(self._first_lines, self.delimiter, self.quoting)
        for number, name in enumerate(names):
            column = [row[number] for row in rows if number < len(row)]
            if name and not name.isdigit() and column.count(name) > 1:
                return True
        return False
