"""Reads JSON: a value in each line, an array of rows, or a document that wraps its rows."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from typing import Any

from runtime.datasets.formats.json_stream import JsonStream
from runtime.datasets.formats.lines import BLANK, LONGEST_ROW
from runtime.datasets.formats.scanning import Decoder, FileScan, How, import_package
from runtime.errors import join_names

ORIENTS = ("columns", "index", "split")
"""The layouts of `DataFrame.to_json` in which a row is not one item of an array."""

_HAS_MSGSPEC = find_spec("msgspec") is not None
_BETWEEN_SAMPLES = BLANK + ","
_KEYS_OF_MESSAGES = {"role", "from"}
_ONE_VALUE_ADVICE = "If each whole value is a sample, register with lines=True"


def scan(current: FileScan) -> Iterator[int]:
    """Yield the marks of the samples, in whichever layout the file has."""
    how = current.how
    first = JsonStream(current).peek()
    if not first or how.get("lines"):
        yield from _scan_values(current)
    elif "field" in how:
        yield from _scan_field(current, how["field"])
    elif "orient" in how and first != "{":
        raise current.error("is no JSON object, so its rows need no orient: leave orient= out")
    elif first == "[" and _is_array_of_rows(current):
        stream = JsonStream(current)
        yield from _scan_items(stream)
        _expect_end(stream, _ONE_VALUE_ADVICE)
    elif first == "{":
        yield from _scan_objects(current)
    else:
        how["has_list_samples"] = first == "["
        yield from _scan_values(current)


def rescan(current: FileScan, start: int) -> Iterator[int]:
    """Yield the marks after the mark `start`, in jsonl or within an array."""
    stream = JsonStream(current, start)
    for _ in stream.read_remaining_values():
        yield stream.tell()


def make_decoder(how: How) -> Decoder:
    """Return the decoder of a value, which drops the blanks and the comma before it."""
    encoding = how["encoding"]

    def decode(data: bytes) -> Any:
        return json.loads(data.decode(encoding).strip(_BETWEEN_SAMPLES))

    if encoding != "utf-8" or not _HAS_MSGSPEC:
        return decode
    msgspec = import_package("msgspec")
    parse = msgspec.json.Decoder().decode

    def decode_quickly(data: bytes) -> Any:
        # msgspec is several times faster. It gives what `json` gives, or refuses the value, as it
        # does NaN and half of a surrogate pair.
        try:
            return parse(data.removeprefix(b","))
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return decode(data)

    return decode_quickly


def find_misjudged_arrays(hows: Sequence[How]) -> list[int]:
    """Return the files whose only line was taken for rows, though other files have lists as
    samples. They are probably short parts of the same jsonl."""
    if not any(how.get("has_list_samples") for how in hows):
        return []
    return [number for number, how in enumerate(hows) if how.get("is_guessed_array")]


def _scan_values(current: FileScan) -> Iterator[int]:
    """Take each value at the top for a sample, as in jsonl. A value may have several lines."""
    stream = JsonStream(current)
    yield stream.tell()
    stream.has_passed_line_end = True
    while stream.peek():
        if not stream.has_passed_line_end:
            raise stream.error("has text after its JSON value; jsonl has one value in each line")
        stream.read_value()
        stream.has_passed_line_end = False
        yield stream.tell()


def _scan_items(stream: JsonStream) -> Iterator[int]:
    items = stream.read_items()
    yield stream.tell()
    for _ in items:
        yield stream.tell()


def _expect_end(stream: JsonStream, advice: str) -> None:
    if stream.peek():
        raise stream.error(f"has text after the end of the JSON document. {advice}")


def _is_array_of_rows(current: FileScan) -> bool:
    """Tell an array of rows from jsonl whose samples are lists."""
    if current.how.get("lines") is False:
        return True

    stream = JsonStream(current)
    stream.peek()
    stream.has_passed_line_end = False
    has_only_records = True
    for item in stream.read_items():
        if stream.has_passed_line_end or stream.tell() > LONGEST_ROW:
            return True
        if not isinstance(item, dict) or not _KEYS_OF_MESSAGES.isdisjoint(item):
            has_only_records = False
    if stream.has_passed_line_end:
        return True
    if stream.peek():
        return False
    if current.has_ending(".json"):
        return True

    # The file is one line, and its name promises jsonl. Numbers or the messages of a conversation
    # are probably one sample, and other objects are probably rows.
    if has_only_records:
        current.how["is_guessed_array"] = True
        doubt = "its items are taken for the samples. lines=False confirms that; with lines=True"
        doubt += " the array is one sample"
    else:
        doubt = "it is taken for one sample. lines=True confirms that; with lines=False its items"
        doubt += " are the samples"
    current.warn("document", f"is one JSON array, and {doubt}")
    return has_only_records


def _scan_field(current: FileScan, field: str) -> Iterator[int]:
    stream = JsonStream(current)
    if stream.peek() != "{":
        raise stream.error(f"is no JSON object, so it has no field {field!r}: leave field= out")

    keys = []
    is_found = False
    for key in stream.read_keys():
        if key != field:
            keys.append(key)
            _skip(stream)
        elif is_found:
            raise stream.error(f"has the field {field!r} a second time")
        elif stream.peek() != "[":
            raise stream.error(f"the field {field!r} is no array of rows")
        else:
            is_found = True
            yield from _scan_items(stream)
    if not is_found:
        raise current.error(f"has no field {field!r}, but {join_names(list(map(repr, keys)), 8)}")
    _expect_end(stream, "field= is for a file with one document; for jsonl, leave it out")


def _skip(stream: JsonStream) -> None:
    try:
        stream.skip_value()
    except RecursionError:
        raise stream.error("has JSON that is nested too deeply") from None


def _scan_objects(current: FileScan) -> Iterator[int]:
    """Scan a file that begins with an object: jsonl, a DataFrame, or a single sample."""
    _refuse_large_wrapper(current)
    stream = JsonStream(current)
    stream.peek()
    document = stream.read_value()
    orient = current.how.get("orient")
    if orient or current.how.get("lines") is False:
        _expect_end(stream, _ONE_VALUE_ADVICE)
    if stream.peek():
        yield from _scan_values(current)
        return

    orient = orient or _detect_orient(document)
    if orient:
        rows = _extract_rows(current, document, orient)
        current.how["encoding"] = "utf-8"
        yield from current.write_copy(json.dumps(row).encode() for row in rows)
    else:
        _warn_of_document(current, document)
        yield from _scan_values(current)


def _refuse_large_wrapper(current: FileScan) -> None:
    """Name the key of the rows if they make the first object too large, without holding them."""
    stream = JsonStream(current)
    for key in stream.read_keys():
        if stream.peek() != "[":
            stream.read_value()
            continue
        start = stream.count_characters()
        for _ in stream.read_items():
            if stream.count_characters() - start > LONGEST_ROW:
                raise stream.error(
                    f"has a JSON object of more than {LONGEST_ROW >> 20} MiB. "
                    f"If the rows are under {key!r}, register with field={key!r}"
                )


def _detect_orient(document: dict[str, Any]) -> str | None:
    """Recognize the layouts of `DataFrame.to_json` that a single sample hardly ever has."""
    if document.keys() - {"index"} == {"columns", "data"} and _is_split(document):
        return "split"
    if document and _is_by_column(document):
        labels = next(iter(document.values()))
        if isinstance(labels, dict) and labels and all(map(str.isdigit, labels)):
            return "columns"
    return None


def _is_split(document: dict[str, Any]) -> bool:
    names = document.get("columns")
    rows = document.get("data")
    if not isinstance(names, list) or not isinstance(rows, list):
        return False
    return all(isinstance(row, list) and len(row) == len(names) for row in rows)


def _is_by_column(document: dict[str, Any]) -> bool:
    """Tell whether all values are objects with the same keys, or arrays of the same length."""
    columns = list(document.values())
    if all(isinstance(column, dict) for column in columns):
        return all(column.keys() == columns[0].keys() for column in columns)
    return all(isinstance(column, list) and len(column) == len(columns[0]) for column in columns)


def _extract_rows(current: FileScan, document: dict[str, Any], orient: str) -> Iterator[Any]:
    if orient == "index" and all(isinstance(row, dict) for row in document.values()):
        return iter(document.values())
    if orient == "split" and _is_split(document):
        names = list(map(str, document["columns"]))
        return (dict(zip(names, row, strict=True)) for row in document["data"])
    if orient == "columns" and _is_by_column(document):
        first: Any = next(iter(document.values()), [])
        labels = first if isinstance(first, dict) else range(len(first))
        return ({name: column[label] for name, column in document.items()} for label in labels)
    raise current.error(f"is not laid out as DataFrame.to_json(orient={orient!r}) writes it")


def _warn_of_document(current: FileScan, document: dict[str, Any]) -> None:
    arrays = [key for key, value in document.items() if isinstance(value, list)]
    if arrays:
        longest = max(arrays, key=lambda key: len(document[key]))
        advice = f"If the rows are under {longest!r}, register with field={longest!r}"
    else:
        advice = "If its values are the rows, register with orient='index'"
    if current.how.get("lines") is False:
        raise current.error(f"is one JSON object, and lines=False asks for its rows. {advice}")

    doubt = f"the whole file is one JSON object, and is taken for one sample. {advice}"
    current.warn("document", f"{doubt}. lines=True confirms that it is one sample")
