"""A wrong option or a broken document is named, with its place."""

import json

import pytest

from runtime import DatasetError, MisuseError
from runtime.datasets import formats
from runtime.datasets.formats import json_stream


@pytest.mark.parametrize(
    ("format", "options", "words"),
    [
        ("parket", {}, "choose from json, jsonl"),
        ("tfrecord", {"lines": True}, "which has none$"),
        ("arrow", {"lines": True}, "which has columns, decode$"),
        ("csv", {"columns": "ab"}, "a list of names"),
        ("csv", {"delimiter": "ab"}, "one character"),
        ("csv", {"encoding": "runes"}, "the name of an encoding"),
        ("json", {"field": "a", "lines": True}, "field= and lines= exclude each other"),
    ],
)
def test_a_wrong_option_is_named(format, options, words):
    with pytest.raises(MisuseError, match=words):
        formats.check_options(format, options)


@pytest.mark.parametrize(
    ("text", "options", "words"),
    [
        ("[1]", {"orient": "index"}, "leave orient= out"),
        ("[1]", {"field": "a"}, "leave field= out"),
        ("[1] 2", {"lines": False}, "text after the end"),
        ("{} {}", {"lines": False}, "text after the end"),
        ('{"a": [1]} 2', {"field": "a"}, "a file with one document"),
        ('{"a": [], "a": []}', {"field": "a"}, "a second time"),
        ('{"a": 1}', {"field": "a"}, "no array of rows"),
        ('{"b": {"c": [1]}}', {"field": "a"}, "no field 'a', only 'b'"),
        pytest.param('{"b":' * 5000, {"field": "a"}, "nested too deeply", id="deep"),
        ('{"a": 1}', {"orient": "index"}, "not laid out as"),
        ('{"a": [1], "b": []}', {"orient": "columns"}, "not laid out as"),
        ('{"columns": ["a"]}', {"orient": "split"}, "not laid out as"),
        ('{"columns": ["a"], "data": [[]]}', {"orient": "split"}, "not laid out as"),
        ('{"a": [1], "b": [1, 2]}', {"lines": False}, "register with field='b'"),
        ("{a: 1}", {}, "in column 2, where JSON needs a key"),
        ("[1,]", {}, "a comma before"),
        ("[1", {}, "is it cut off"),
        ('["abc', {}, "is the file cut off"),
        ("[[1,", {}, "is the file cut off"),
        ("1 2", {}, "one value in each line"),
    ],
)
def test_a_broken_document_is_named(read, text, options, words):
    with pytest.raises(DatasetError, match=words):
        read(text.encode(), "a.json", **options)


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r", " "])
def test_a_syntax_error_has_the_place_that_python_gives_it(read, monkeypatch, line_end):
    text = "[" + f'"row",{line_end}' * 12 + '{"a" "b"}]'
    with pytest.raises(json.JSONDecodeError) as caught:
        json.loads("\n".join(text.splitlines()))
    place = rf"row {caught.value.lineno}, column {caught.value.colno}\)$"
    for characters in range(1, 40):
        monkeypatch.setattr(json_stream, "_CHUNK_CHARACTERS", characters)
        with pytest.raises(DatasetError, match=place):
            read(text.encode(), "a.json")


@pytest.mark.parametrize(
    "sample", [{"columns": 2, "data": "text"}, {"columns": ["a"], "data": [[1]], "question": "?"}]
)
def test_a_sample_that_only_resembles_a_data_frame_stays_whole(read, sample):
    data = json.dumps(sample).encode()
    assert read(data, "a.jsonl") == read(data, "a.json", lines=True) == [sample]
    with pytest.raises(DatasetError, match=r"whole file is one JSON object.*lines=True"):
        read(data, "a.json")
