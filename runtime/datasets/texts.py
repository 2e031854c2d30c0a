"""Text, jsonl and csv as people save them. `scan` checks every row once, so `read` can be quick."""

from __future__ import annotations

import codecs
import csv
import io
import json
import logging
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import IO, Any

from runtime.errors import DatasetError

log = logging.getLogger(__name__)

LONGEST_ROW = 64 << 20
_BLANK = " \t\r\n\ufeff\x1a\xa0"
_MARKED = ("utf-8", "utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be")
"""Encodings with a byte order mark. That of utf-32-le begins as that of utf-16-le, so it comes first."""


class _Borrowing(io.TextIOWrapper):
    def close(self) -> None:
        """The file stays open."""


class _Lines:
    """The lines of a file from its beginning. `row` and `end` are number and last byte of the one that was given last."""

    def __init__(self, file: IO[bytes], path: str, how: dict[str, Any]) -> None:
        file.seek(0)
        head = file.read(4)
        marked = next((name for name in _MARKED if head.startswith("\ufeff".encode(name))), None)
        said = codecs.lookup(how.get("encoding") or "utf-8").name
        self._encoding = how["encoding"] = marked or (
            json.detect_encoding(head) if said.startswith("utf") else said
        )
        self.row, self.end = 0, file.seek(len("\ufeff".encode(marked)) if marked else 0)
        self._path = path
        self._text = _Borrowing(file, self._encoding, "surrogateescape", newline="")

    def __iter__(self) -> Iterator[str]:
        try:
            while line := self._text.readline(LONGEST_ROW):
                self.end += len(line.encode(self._encoding))
                self.row += 1
                if "\0" in line or len(line) == LONGEST_ROW:
                    raise self.error(
                        f"has zero bytes, or more than {LONGEST_ROW >> 20} MiB; is this text?"
                    )
                yield line
        except UnicodeError:
            advice = "save it as UTF-8, or register it with encoding=, such as 'cp1252'"
            raise self.error(f"is not {self._encoding}; {advice}", self.row + 1) from None

    def error(self, what: str, row: int | None = None) -> DatasetError:
        return DatasetError(
            f"{self._path}, row {row or self.row}: {what}", self._path, row or self.row
        )


def scan_lines(
    file: IO[bytes], path: str, how: dict[str, Any], *, as_json: bool = False
) -> Iterator[int]:
    lines = _Lines(file, path, how)
    yield lines.end
    for line in lines:
        if content := line.strip(_BLANK):
            try:
                found = as_json and json.loads(content)
            except (ValueError, RecursionError) as error:
                why = (
                    f"{error.msg}: column {error.colno}"
                    if isinstance(error, json.JSONDecodeError)
                    else error
                )
                raise lines.error(
                    f"{content[:40]!r} is no JSON ({why}); jsonl has one whole value in each line"
                ) from None
            if lines.row == 1 and path.lower().endswith(".json") and isinstance(found, list):
                raise lines.error("is a JSON array; write each of its items in a line of its own")
            yield lines.end


def read_lines(file: IO[bytes], start: int, end: int, how: dict[str, Any]) -> list[str]:
    return [
        line
        for line in _text(file, start, end, how).replace("\r", "\n").split("\n")
        if line.strip(_BLANK)
    ]


def from_json(line: str) -> Any:
    return json.loads(line.strip(_BLANK))


def _text(file: IO[bytes], start: int, end: int, how: dict[str, Any]) -> str:
    file.seek(start)
    return file.read(end - start).decode(how["encoding"])


def _rows(lines: Any, delimiter: str) -> Iterator[list[str]]:
    """Without those that are empty, as spreadsheets leave them."""
    csv.field_size_limit(max(csv.field_size_limit(), LONGEST_ROW))
    return (
        row
        for row in csv.reader(lines, delimiter=delimiter, strict=True)
        if any(cell.strip(_BLANK) for cell in row)
    )


def _dialect(head: list[str], delimiters: str) -> tuple[str, int]:
    """The delimiter that gives most rows the same number of cells, and that number: 1 if all but the first are empty."""
    best = 0.0, 1, delimiters[0]
    for delimiter in delimiters:
        rows: list[list[str]] = []
        with suppress(csv.Error):  # the head may end within quotes
            rows.extend(_rows(head, delimiter))
        widths, is_one = list(map(len, rows)), not any(any(row[1:]) for row in rows)
        for width, count in Counter(width for width in widths if width > 1).most_common(1):
            if 2 * count > len(widths) or widths[0] == width:
                votes = count + (widths[0] == width) / 2
                best = max(best, (votes, 1 if is_one else width, delimiter))
    return best[2], best[1]


def scan_csv(file: IO[bytes], path: str, how: dict[str, Any]) -> Iterator[int]:
    head = list(islice(_Lines(file, path, how), 200))
    # Excel reads a first line such as "sep=;" as the delimiter.
    said = re.fullmatch(r'"?sep=(.)"?[\r\n]*', "".join(head[:1]), re.IGNORECASE)
    usual = "\t" if path.lower().endswith(".tsv") else ",;\t|"
    how["delimiter"], width = _dialect(
        head[bool(said) :], how.get("delimiter") or (said[1] if said else usual)
    )
    lines, last, given = _Lines(file, path, how), 0, how.get("columns")
    rows = _rows(islice(lines, bool(said), None), how["delimiter"])
    try:
        columns = how["columns"] = given or _header(rows, width, lines)
        last = lines.row
        yield lines.end
        unnamed = [number for number, name in enumerate(columns) if number and not name]
        for row in rows:
            if row == list(columns) and (len(row) > 1 or not last):
                advice = ", or leave columns= out" if given else ""
                raise lines.error(f"has the names of the columns: remove the row{advice}")
            if unnamed and any(
                "".join(row[number : number + 1]).strip(_BLANK) for number in unnamed
            ):
                raise lines.error(
                    f"has a value in a column without a name: {columns!s:.100}. If that is a title, remove it"
                )
            if len(row) != len(columns) and (any(row[len(columns) :]) or any(columns[len(row) :])):
                raise lines.error(
                    f"has {len(row)} cells, but there are {len(columns)} columns: {columns!s:.100}. Text with "
                    f"{how['delimiter']!r} goes in quotes; delimiter= chooses another one"
                )
            last = lines.row
            yield lines.end
    except csv.Error as error:
        raise lines.error(
            f'has a quote that is not closed, or text after it ({error}); within quotes write "". '
            'If quotes mean nothing in this file, register it as "text" and split its lines',
            last + 1,
        ) from None


def _header(rows: Iterator[list[str]], width: int, lines: _Lines) -> list[str]:
    titles = 0
    for row in rows:
        names = [cell.strip(_BLANK) for cell in row]
        if (width > 1 and not any(names[1:])) or (names[0].startswith("#") and len(names) != width):
            log.warning(
                "%s",
                lines.error(
                    f"{names[0]!r:.60} is taken for a title, and left out; if it names the only column, give delimiter="
                ),
            )
            if (titles := titles + 1) > 20:
                break
            continue
        if names[0].startswith('{"') or (titles and any(cell.startswith(" ") for cell in row)):
            raise lines.error(
                f"{row!s:.80} are no names of columns. For one column, or JSON, give delimiter= or another format"
            )
        named = list(filter(None, names))
        numbers = any(re.fullmatch(r"-?\d+([.,]\d+)?", name) for name in named)
        counted = named == [str(n) for n in range(len(named))]  # as pandas names columns
        if (numbers and not counted) or len(set(named)) < len(named):
            raise lines.error(
                f"{names!s:.100} has numbers, or a name twice: is it the names of the columns? Rename them; for a file "
                "without names, register with columns=[...]"
            )
        if width == 1 and not re.fullmatch(r"[\w.-]+", names[0]):
            log.warning(
                "%s",
                lines.error(
                    f"{names[0]!r:.60} is taken for the name of the only column. If it is a title, remove it; if it is "
                    "a sample, register with columns=[...]"
                ),
            )
        return names
    if width > 1:
        raise lines.error("no row up to here names the columns; register with columns=[...]")
    return []


def read_csv(file: IO[bytes], start: int, end: int, how: dict[str, Any]) -> list[Any]:
    return [
        (how["columns"], row)
        for row in _rows(io.StringIO(_text(file, start, end, how), newline=""), how["delimiter"])
    ]


def from_csv(record: tuple[list[str], list[str]]) -> dict[str, str]:
    return {
        name: cell for n, (name, cell) in enumerate(zip(*record, strict=False)) if name or not n
    }
