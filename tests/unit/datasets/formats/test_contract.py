"""Files as people save them: read, or refused with file and row."""

import csv
import gzip
import io
import json
from contextlib import suppress

import pyarrow.parquet
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime import DatasetError, DatasetRegistry, ShardedDataset

RECORD = bytes.fromhex("000000000000000029039807d8ea82a2")
"""An empty TFRecord: its length, and the masked CRC-32C of that and of no bytes."""


def read(path, data, format, **options):
    if data is not None:
        path = path / "file"
        # Make a new file, since ext4 waits for the disk when one is rewritten in place.
        path.unlink(missing_ok=True)
        path.write_bytes(data)
    DatasetRegistry().register("d", path, format, shard_size=2, **options)
    return list(ShardedDataset("d"))


@pytest.mark.timeout(300)  # It registers 300 files, on a disk that other tests keep busy.
@given(
    st.lists(st.text('aü😀,;\t"\n\u2028 ', max_size=6), min_size=3, max_size=7),
    st.sampled_from(",;\t|"),
    st.sampled_from(["\n", "\r\n", "\r", "\r\r\n", "\n\n"]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"]),
    st.sampled_from(["", "Export", "Export{0}", "sep={0}"]),
)
def test_any_way_of_saving_gives_the_same_rows(tmp_path, cells, delimiter, end, encoding, title):
    rows = [{"id": str(n), "text": cell} for n, cell in enumerate(cells)]
    lines = [title.format(delimiter)]
    for row in [rows[0], *map(dict.values, rows), ["", ""]]:
        line = io.StringIO()
        csv.writer(line, delimiter=delimiter).writerow(row)
        lines.append(line.getvalue()[:-2])
    options = {} if encoding.startswith("utf-8") else {"encoding": encoding}
    assert read(tmp_path, end.join(lines).encode(encoding), "CSV", quoting=True, **options) == rows
    lines = [json.dumps(row, ensure_ascii=False) for row in rows]
    assert read(tmp_path, end.join(lines).encode(encoding), "jsonl", **options) == rows
    assert read(tmp_path, end.join(lines).encode(encoding), "text", **options) == lines


@pytest.mark.parametrize("format", ["csv", "jsonl", "text"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_another_encoding_needs_its_option(tmp_path, format, encoding):
    with pytest.raises(DatasetError, match="encoding="):
        read(tmp_path, '"größer"\n"b"\n'.encode(encoding), format)


def test_the_byte_order_mark_tells_the_order_of_utf_16(tmp_path):
    data = "\ufeffa\nü\n".encode("utf-16-be")
    assert read(tmp_path, data, "text", encoding="utf-16") == ["a", "ü"]


@pytest.mark.parametrize(
    ("format", "data", "words"),
    [
        ("csv", b"a,b\n1,2\n\n3\n", "row 4: has 1 cells"),
        ("csv", b'a,b\n1,"2\n3,4\n', "row 2: has a quote"),
        ("csv", b"1,x\n2,y", "row 1: .*columns="),
        ("jsonl", b'{}\n{"a": \n{}', "row 2: "),
        ("text", b"a\nb\n\xfc\n", "row 3: .*cp1252"),
        ("text", b"\n", "0 samples"),
        ("jsonl", gzip.compress(b"{}", mtime=0)[:-4], "cut off"),
        ("tfrecord", RECORD + RECORD[:-1], "row 2: "),
        ("parquet", b"no such thing", "arquet"),
    ],
)
def test_a_bad_file_is_refused_with_its_row(tmp_path, format, data, words):
    with pytest.raises(DatasetError, match=f"{tmp_path}/file.*{words}"):
        read(tmp_path, data, format)


@pytest.mark.parametrize("format", ["csv", "jsonl", "text", "tfrecord"])
@given(st.binary(max_size=30) | st.text('a1,;"\r\n \x1a\ufeff[]', max_size=30).map(str.encode))
def test_whatever_is_registered_can_be_read(tmp_path, format, data):
    (tmp_path / "file").write_bytes(data)
    total = None
    with suppress(DatasetError):
        DatasetRegistry().register("d", tmp_path / "file", format, shard_size=2)
        total = DatasetRegistry().statistics("d").total_samples
    assert total is None or len(list(ShardedDataset("d"))) == total


def test_options_and_tfrecords(tmp_path):
    assert read(
        tmp_path, b"1:\xfc", "csv", encoding="cp1252", delimiter=":", columns=["a", "b"]
    ) == [{"a": "1", "b": "ü"}]
    assert read(tmp_path, RECORD * 3, "tfrecord") == [b""] * 3


def test_shards_cross_files_and_row_groups(tmp_path):
    for name, numbers in {"p2": range(7), "p3": [], "p10": range(7, 12), "_tmp": [99]}.items():
        pyarrow.parquet.write_table(
            pyarrow.table({"n": numbers, "x": numbers}),
            tmp_path / f"{name}.parquet",
            row_group_size=3,
        )
    (tmp_path / "README.md").write_text("no data")
    for path, total in [(tmp_path, None), (tmp_path / "p*", 12)]:
        assert read(path, None, "parquet", columns=["n"], total_samples=total) == [
            {"n": n} for n in range(12)
        ]


def test_only_other_facts_make_a_new_version(tmp_path):
    versions = [
        read(tmp_path, data, "text") and DatasetRegistry().statistics("d").version
        for data in (b"a", b"a", b"b")
    ]
    assert versions[0] == versions[1] == versions[2] - 1
    (tmp_path / "file").write_text("longer")
    with pytest.raises(DatasetError, match="has changed"):
        list(ShardedDataset("d"))


def test_one_column_may_be_followed_by_an_empty_one(tmp_path):
    rows = read(tmp_path, b'prompt,\nWhy not?,\n"a, b",\n', "csv")
    assert rows == [{"prompt": "Why not?"}, {"prompt": "a, b"}]
