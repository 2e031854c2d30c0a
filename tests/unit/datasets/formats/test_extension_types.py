"""JSON and tensors in parquet and Arrow files are decoded on request, and else named."""

import numpy as np
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet
import pytest

from runtime import DatasetError, DatasetRegistry, ShardedDataset

WRITERS = {"parquet": pyarrow.parquet.write_table, "arrow": pyarrow.feather.write_feather}


@pytest.fixture(params=WRITERS)
def read_table(request, tmp_path, monkeypatch):
    """Return a function that writes columns to two files, and gives the rows of the first."""
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(tmp_path / "cache"))

    def read_table(table, /, **options):
        paths = [tmp_path / f"{number}.{request.param}" for number in range(2)]
        for path in paths:
            WRITERS[request.param](table, path)
        DatasetRegistry().register(tmp_path.name, paths, request.param, **options)
        return list(ShardedDataset(tmp_path.name))[: len(table)]

    return read_table


def make_json_field(name):
    """Return a field as the files have it, which needs no pyarrow that knows the type."""
    metadata = {"ARROW:extension:name": "arrow.json", "ARROW:extension:metadata": ""}
    return pa.field(name, pa.string(), metadata=metadata)


def make_tools_table(text):
    schema = pa.schema([("n", pa.int64()), make_json_field("tools")])
    return pa.table({"n": [1], "tools": [text]}, schema)


def test_json_is_decoded_at_any_depth(read_table):
    call = pa.struct([("id", pa.string()), make_json_field("x")])
    row = {"calls": [{"id": "1", "x": "[1]"}, {"id": "2", "x": None}]}
    table = pa.Table.from_pylist([row], pa.schema({"calls": pa.list_(call)}))
    expected = {"calls": [{"id": "1", "x": [1]}, {"id": "2", "x": None}]}
    assert read_table(table, decode=True) == [expected]


def test_json_is_decoded_in_a_map(read_table):
    schema = pa.schema({"map": pa.map_(pa.string(), make_json_field("value"))})
    table = pa.Table.from_pylist([{"map": [("k", str(2**70))]}], schema)
    assert read_table(table, decode=True) == [{"map": [("k", 2**70)]}]


@pytest.mark.parametrize("permutation", [None, [2, 0, 1]])
def test_tensors_get_their_shape(read_table, permutation):
    kind = pa.fixed_shape_tensor(pa.int64(), [2, 3, 4], permutation=permutation)
    values = pa.FixedSizeListArray.from_arrays(np.arange(48), 24)
    tensors = pa.ExtensionArray.from_storage(kind, values)
    rows = read_table(pa.table({"x": tensors}), decode=True)
    assert [row["x"] for row in rows] == [
        tensor.transpose(permutation or [0, 1, 2]).tolist()
        for tensor in np.arange(48).reshape(2, 2, 3, 4)
    ]


@pytest.mark.parametrize(("options", "tools"), [({}, [1]), ({"decode": False}, "[1]")])
def test_json_is_decoded_unless_text_is_asked_for(read_table, options, tools):
    assert read_table(make_tools_table("[1]"), **options) == [{"n": 1, "tools": tools}]


def test_a_column_that_is_left_out_is_not_named(read_table):
    assert read_table(make_tools_table("[1]"), columns=["n"]) == [{"n": 1}]


def test_invalid_json_names_its_file(read_table):
    with pytest.raises(DatasetError, match=r"0\.(parquet|arrow)"):
        read_table(make_tools_table("[1"), decode=True)
