"""JSON in all its layouts gives what Python's `json` gives, or an error with the row."""

import json
import tracemalloc
from io import BytesIO

import pytest

from runtime import DatasetError, MisuseError
from runtime.datasets import formats
from runtime.datasets.formats import json_lines, json_stream
from tests.support.usual_stack import call_with_usual_stack

ROWS = [{"a": 1, "b": "ü], {"}, {"a": 2.0, "b": "2024-01-01"}]
UNEVEN = [*ROWS, {"a": [2**70, None]}, "text", 7]


@pytest.mark.parametrize("format", ["json", "jsonl"])
@pytest.mark.parametrize("indent", [None, 2])
def test_the_items_of_an_array_keep_their_types_and_keys(read, format, indent):
    data = json.dumps(UNEVEN, indent=indent, ensure_ascii=False).encode()
    assert repr(read(data, "a.json", format)) == repr(UNEVEN)


@pytest.mark.parametrize(
    ("text", "options"),
    [
        (json.dumps({"x": {"data": [0]}, "data": ROWS, "y": [[1]]}), {"field": "data"}),
        ("\n".join(json.dumps(row, indent=1) for row in ROWS), {}),
        ('{"a":\r1,"b":"ü], {"}\n{"a":2.0,"b":"2024-01-01"}\n', {}),
        ('{"a":{"0":1,"7":2.0},"b":{"0":"ü], {","7":"2024-01-01"}}', {}),
        ('{"columns":["a","b"],"index":[0,1],"data":[[1,"ü], {"],[2.0,"2024-01-01"]]}', {}),
        ('{"a":[1,2.0],"b":["ü], {","2024-01-01"]}', {"orient": "columns"}),
        (json.dumps(dict(zip("xy", ROWS, strict=True))), {"orient": "index"}),
        (json.dumps(ROWS), {"lines": False}),
    ],
)
def test_each_layout_gives_its_rows(read, text, options):
    assert read(text.encode("utf-16"), "a.jsonl", encoding="utf-16", **options) == ROWS


def test_lines_that_are_lists_stay_samples(read):
    assert read(b"[1, 2]\n[3]\n", "a.jsonl") == [[1, 2], [3]]
    assert read(b'[{"a": 1}]\n', "a.jsonl", lines=True) == [[{"a": 1}]]


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ({"tags": [], "data": ROWS}, "field='data'"),
        ({"x": ROWS[0], "y": {}}, "orient='index'"),
        ([1, 2], "lines=False"),
        ([{"role": "user"}, {"role": "assistant"}], "lines=False"),
    ],
)
def test_a_file_of_one_value_is_one_sample_only_if_it_is_named_as_jsonl(read, value, advice):
    data = json.dumps(value).encode()
    assert read(data, "a.jsonl") == [value]
    with pytest.raises(DatasetError, match=advice):
        read(data, "a.txt", "json")


def test_one_line_with_an_array_of_records_gives_its_items(read):
    assert read(json.dumps(ROWS).encode(), "a.jsonl") == ROWS


@pytest.mark.parametrize(
    ("data", "options", "words"),
    [
        (b'[\n{},\n{"a" 1}\n]', {}, "row 3: .*':' delimiter: row 3, column 6"),
        (b"[\r\n{},\r\n{}\r\n", {}, "row 4: .*cut off"),
        (b'[{}, {"a": "b', {}, "row 1: .*cut off"),
        (b"[{},\n]", {}, "row 2: has a comma before"),
        (b"[{}\n{}]", {}, "row 2: .*needs ',' or ']'"),
        (b"[\n1]\n[2]", {}, "row 3: .*lines=True"),
        (b"{}\n{} {}", {}, "row 2: has text after"),
        (b'{}\n\n{"a": "\xfc"}', {}, "row 3: .*cp1252"),
        (b"{}\n" + b"[" * 100_000, {}, "row 2: .*(recursion|Stack overflow)"),
        (b'{"rows": []}', {"field": "data"}, "no field 'data', only 'rows'"),
        (b'{"data": 1}', {"field": "data"}, "no array"),
        (b'{"data": [], "data": []}', {"field": "data"}, "second time"),
        (b'{"data": []}\n{"data": []}', {"field": "data"}, "row 2: .*leave it out"),
        (b"[]", {"field": "data"}, "leave field= out"),
        (b'{"a": [1], "b": []}', {"orient": "columns"}, "not laid out"),
        (b"[[1]]", {"orient": "split"}, "leave orient= out"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_json_is_refused_with_its_row(read, data, options, words):
    with pytest.raises(DatasetError, match=f"a.json.*{words}"):
        call_with_usual_stack(read, data, "a.json", **options)


def test_options_that_cannot_hold_are_refused():
    for options in [{"field": "data", "lines": True}, {"orient": "rows"}, {"encoding": "ansi?"}]:
        with pytest.raises(MisuseError, match=next(iter(options))):
            formats.check_options("json", options)


def test_an_array_longer_than_a_row_is_streamed(read, monkeypatch):
    monkeypatch.setattr(json_stream, "_CHUNK_CHARACTERS", 1000)
    monkeypatch.setattr(json_stream, "LONGEST_ROW", 10_000)
    monkeypatch.setattr(json_lines, "LONGEST_ROW", 10_000)
    monkeypatch.setattr(formats.json, "LONGEST_ROW", 10_000)
    array = json.dumps(["x" * 2000] * 500).encode()
    wrapped = b'{"test": %s, "train": %s}' % (array, array)

    for data, how in [(array, {}), (wrapped, {"field": "train"})]:
        tracemalloc.start()
        marks = list(formats.scan("jsonl", BytesIO(data), "a.jsonl", how, BytesIO))
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert len(marks) == 501
        assert peak < len(array) / 4

    with pytest.raises(DatasetError, match="field='test'"):
        read(wrapped, "a.json")
    with pytest.raises(DatasetError, match="row 2: has a JSON value of more than"):
        read(b"{}\n" + array, "a.json")


def test_jsonl_with_one_plain_row_is_silent(read):
    assert read(b'{"id": 1, "text": "a"}\n', "a.jsonl") == [{"id": 1, "text": "a"}]
