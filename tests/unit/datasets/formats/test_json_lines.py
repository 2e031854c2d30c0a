"""The quick scan of JSON Lines gives the offsets and the errors of the slow one."""

import gzip
import json
import random
from io import BytesIO

import pytest

from runtime import DatasetError
from runtime.datasets import formats
from runtime.datasets.formats import json_lines, json_stream
from tests.support.usual_stack import call_with_usual_stack

CHAT = {"messages": [{"role": "user", "content": 'größer "als"\n\t\\ 模型 🙂'}]}
ORDINARY_LINES = [
    json.dumps(CHAT).encode(),
    json.dumps(CHAT, ensure_ascii=False).encode(),
    json.dumps({"tokens": list(range(990, 1010))}).encode(),
    b'{"text": "Plain prose, with a comma."}',
    b' \t{"a": 1, "a": [-0.0, 1e400, 2E-3, true, false, null, {}]} ',
    b'{"a": [NaN, Infinity, -Infinity]}',
    b'{"a": %d}' % (2**127 + 1),
    b'{"a": %s}' % (b"7" * 4300),
    b'{"a": "\\ud83d", "b": "\\ude42\\u0000\\/"}',
    b'{"a":\r1}',
    b'{"a": %s}' % (b"[" * 100 + b"]" * 100),
    b'"text"',
    b"-12",
    b"",
    b" \t",
]
UNUSUAL_LINES = [
    b'{"a":\n[1]}',
    b'{"a": 1} {"a": 2}',
    b'{"a": 1}\r{"a": 2}',
    b'{"a": 1},',
    b'{"a": [1,]}',
    b'{"a": 01}',
    b'{"a": 1.}',
    b'{"a": "cut',
    b'{"a": "\\x"}',
    b'{"a": "\\u12g4"}',
    b'{"a": "\t"}',
    b'{"a": "caf\xe9"}',
    b'{"\xed\xa0\xbd": 1}',
    b'{"a": %s}' % (b"7" * 4301),
    # This is too deep for both parsers. On Python 3.14, msgspec gets through 260,000 levels.
    b'{"a": %s}' % (b"[" * 600_000 + b"]" * 600_000),
    b'\xef\xbb\xbf{"a": 1}',
    b'{"a": 1}\xc2\xa0',
    b"\x1a",
    b"\x0c",
    b"]",
]


def make_file(rng):
    lines = rng.choices(ORDINARY_LINES, k=rng.randint(1, 8))
    place = rng.randrange(len(lines))
    damage = rng.choice(["none", "line", "byte"])
    if damage == "line":
        lines[place] = rng.choice(UNUSUAL_LINES)
    elif damage == "byte":
        line = bytearray(lines[place])
        start = rng.randint(0, len(line))
        line[start : start + rng.randint(0, 1)] = rng.choices(b'{}[]",:\\-+.0eu \n\0\x7f\xc3', k=1)
        lines[place] = bytes(line)
    line_end = rng.choice([b"\n", b"\n", b"\r\n", b"\r"])
    data = rng.choice([b"", b"\xef\xbb\xbf"]) + line_end.join(lines) + rng.choice([b"", line_end])
    return gzip.compress(data, 1) if rng.random() < 0.1 else data


def scan(data, options):
    """Return all that a scan and a rescan find: marks, notes for the decoder, and the error."""
    decoding = dict(options)
    found = []
    try:
        found.extend(formats.scan("jsonl", BytesIO(data), "a.jsonl", decoding, BytesIO))
        start = found[len(found) // 2]
        found.extend(formats.rescan("jsonl", BytesIO(data), "a.jsonl", decoding, start))
    except DatasetError as error:
        return str(error), error.row
    return found, decoding


@pytest.mark.parametrize("seed", range(4))
def test_both_scans_find_the_same(monkeypatch, seed):
    rng = random.Random(seed)
    refusals = 0
    for _ in range(300):
        data = make_file(rng)
        options = rng.choice([{}, {"lines": True}, {"encoding": "latin-1"}])
        monkeypatch.setattr(json_lines, "_CHUNK_BYTES", rng.choice([1, 50, 1 << 18]))
        quick = call_with_usual_stack(scan, data, options)
        with monkeypatch.context() as patch:
            patch.setattr(formats.json, "scan_lines", lambda _, start, slow_scan: slow_scan)
            assert quick == call_with_usual_stack(scan, data, options), data[:1000]
        refusals += isinstance(quick[0], str)
    assert 50 < refusals < 250


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
def test_ordinary_lines_need_no_slow_scan(read, monkeypatch, line_end):
    monkeypatch.delattr(json_stream.JsonStream, "read_value")
    samples = read(line_end.join(ORDINARY_LINES), "a.jsonl", lines=True)
    assert ascii(samples) == ascii([json.loads(line) for line in ORDINARY_LINES if line.strip()])


def test_a_line_that_is_too_long_is_refused(read, monkeypatch):
    monkeypatch.setattr(json_stream, "_CHUNK_CHARACTERS", 10)
    monkeypatch.setattr(json_lines, "_CHUNK_BYTES", 10)
    for module in (json_lines, json_stream):
        monkeypatch.setattr(module, "LONGEST_ROW", 100)
    with pytest.raises(DatasetError, match="row 2: has a JSON value of more than"):
        read(b"1\n" + b"2" * 300 + b"\n", "a.jsonl")
