"""Arrow streams and files give the values of pyarrow's `to_pylist`."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

from runtime import DatasetError

MOMENT = datetime(2024, 10, 27, 1, 30, 0, 5, UTC)
TABLE = pa.table(
    {
        "ids": pa.array([[1, 2], None], pa.list_(pa.int32())),
        "large": pa.array([2**64 - 1, 0], pa.uint64()),
        "score": pa.array([0.1, float("nan")], pa.float32()),
        "messages": [[{"role": "user", "image": b"\xff"}], []],
        "label": pa.array(["a", "ü"]).dictionary_encode(),
        "map": pa.array([[(1, Decimal("1.50"))], []], pa.map_(pa.int8(), pa.decimal128(4, 2))),
        "moment": pa.array([MOMENT, None], pa.timestamp("us", "Europe/Berlin")),
        "others": [{"day": date.max, "time": time(1, 2, 3, 4), "span": timedelta(-1, 2, 3)}, None],
    }
)


def write(table, new_writer=pa.ipc.new_stream, **options):
    sink = pa.BufferOutputStream()
    with new_writer(sink, table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write_table(table, max_chunksize=1)
    return sink.getvalue().to_pybytes()


def describe(rows):
    # The class of a time zone is left out, since older versions of pyarrow take it from pytz.
    return repr([row | {"moment": str(row["moment"])} for row in rows])


@pytest.mark.parametrize("new_writer", [pa.ipc.new_stream, pa.ipc.new_file])
@pytest.mark.parametrize("compression", [None, "zstd"])
def test_values_equal_those_of_pyarrow(read, new_writer, compression):
    data = write(TABLE, new_writer, compression=compression)
    assert describe(read(data, "a.arrow")) == describe(TABLE.to_pylist())
    assert read(data, "a.arrow", columns=["label"]) == [{"label": "a"}, {"label": "ü"}]


def test_a_stream_may_lack_its_end_mark_and_nothing_else(read):
    data = write(pa.table({"text": ["first", "second"]}))
    assert len(read(data[:-8], "a.arrow")) == 2
    with pytest.raises(DatasetError, match="row 2: cannot read"):
        read(data[:-12], "a.arrow")
    with pytest.raises(DatasetError, match=r"row 3: .*more after the end"):
        read(data + data, "a.arrow")
    with pytest.raises(DatasetError, match="row 2: cannot read"):
        read(data.replace(b"second", b"s\xffcond"), "a.arrow")
