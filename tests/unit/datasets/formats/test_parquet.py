"""Parquet files: ranges of rows, checksums, and what writers get wrong."""

from io import BytesIO

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from runtime import DatasetError
from runtime.datasets import formats
from runtime.datasets.formats import parquet


def write(columns, **options):
    file = BytesIO()
    pq.write_table(pa.table(columns), file, **options)
    return file.getvalue()


def read_range(file, how, rows):
    footer = parquet.read_footer(file, "a.parquet", how)
    return parquet.read_rows(file, "a.parquet", how, footer, rows)


def read_all(*files, **options):
    hows = [dict(options) for _ in files]
    counts = [
        parquet.count_rows(BytesIO(data), "a.parquet", how)
        for data, how in zip(files, hows, strict=True)
    ]
    formats.reconcile(["a.parquet"] * len(files), hows)
    rows = []
    for data, how, count in zip(files, hows, counts, strict=True):
        rows += read_range(BytesIO(data), how, range(count))
    return rows


def test_any_range_of_rows_is_read(monkeypatch):
    monkeypatch.setattr(parquet, "_MAX_BATCH_ROWS", 2)
    file = BytesIO(write({"n": range(8)}, row_group_size=3))
    for start in range(8):
        for end in range(start, 9):
            rows = read_range(file, {}, range(start, end))
            assert [row["n"] for row in rows] == list(range(start, end))


def test_a_flipped_bit_fails_the_checksum_of_its_page():
    options = {"compression": "none", "use_dictionary": False, "write_page_checksum": True}
    data = bytearray(write({"n": range(1000)}, row_group_size=500, **options))
    data[6000] ^= 1
    with pytest.raises(DatasetError, match=r"a.parquet, row 501: .*checksum"):
        read_all(data)


def test_the_row_groups_count_where_the_footer_has_no_total():
    data = write({"n": range(6)}, row_group_size=4)
    # In the footer's Thrift, the total of 6 is followed by the list of 2 row groups.
    data = data.replace(b"\x16\x0c\x19\x2c", b"\x16\x00\x19\x2c")
    assert pq.read_metadata(BytesIO(data)).num_rows == 0
    assert len(read_all(data)) == 6


def test_a_dot_in_a_name_chooses_no_field_of_a_struct():
    assert read_all(write({"r.s": [1], "r": [{"s": 2}]}), columns=["r.s"]) == [{"r.s": 1}]
    with pytest.raises(DatasetError, match=r"no column 'r.s'.*its whole column 'r'"):
        read_all(write({"r": [{"s": 2}]}), columns=["r.s"])


def test_the_index_of_pandas_is_left_out_unless_all_files_have_it():
    plain = write({"n": [1]})
    indexed = write({"n": [2], "__index_level_0__": [7]})
    assert read_all(plain, indexed) == [{"n": 1}, {"n": 2}]
    assert read_all(indexed) == [{"n": 2, "__index_level_0__": 7}]
    with pytest.raises(DatasetError, match=r"different columns: only one has \['m', 'n'\]"):
        read_all(indexed, write({"m": [1]}))


def test_a_parquet_file_is_recognized_under_another_format(read):
    with pytest.raises(DatasetError, match="register it as 'parquet'"):
        read(write({"n": [1]}), "a.jsonl")


def test_a_value_that_python_cannot_hold_is_named():
    days = pa.array([0, 2**30], pa.date32())
    with pytest.raises(DatasetError, match="row 2: cannot read the value of 'day'"):
        read_all(write({"day": days}))
