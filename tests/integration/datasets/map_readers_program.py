"""Write outputs of many small files, and load them as the manual does."""

import glob
import json
import math
import re
import tempfile
from datetime import datetime, time, timedelta
from decimal import Decimal
from itertools import batched
from pathlib import Path

import datasets
import pandas
import pyarrow
import pyarrow.json
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import runtime
from runtime.datasets.map_source import MapSource
from runtime.datasets.to_files.output import OutputFolder
from runtime.datasets.to_files.rows import encode_rows
from runtime.storage.folder import FolderStore

COLUMNS = {
    "reward": [0, 0, 0.5],
    "error": [None, None, "too long"],
    "tokens": [[], [1], [1, 2.5]],
    "logprobs": [[-math.inf], [math.nan], [-0.25, math.inf]],
    "answer": ["2024-05-01", "2024-05-02", "in May"],
    "born": ["2024-05-01", "2024-05-01", "0000-00-00"],
    "asked": [datetime(2024, 5, 1), datetime(2024, 5, 1), datetime(2024, 5, 1, microsecond=5)],
    "hash": [1, 2**62 + 1, 2**63],
    "messages": [[], [{"role": "user"}], [{"role": "tool", "calls": [1]}]],
    "options": [{}, None, {"top_k": 1}],
    "top": [{f"token {row} {rank}": -0.5 for rank in range(150)} for row in range(3)],
}
MIXED_COLUMNS = {
    "label": [1, 1, "one"],
    "flag": [True, True, 0.5],
    "content": ["text", "text", [{"type": "image"}]],
    "pairs": [[], [], [("key", 1)]],
}
"""Arrow has no type for these, so only `datasets` and pandas read them."""
PARQUET_COLUMNS = {
    "decimal": pyarrow.array([Decimal("1.50")]),
    "uuid": pyarrow.array([bytes(16)], pyarrow.uuid()),
    "binary": pyarrow.array([b"\xff"]),
    "time": pyarrow.array([time(9, 30)]),
    "duration": pyarrow.array([timedelta(seconds=1)]),
    "fine duration": pyarrow.array([1], pyarrow.duration("ns")),
    "fine timestamp": pyarrow.array([1], pyarrow.timestamp("ns", "Europe/Oslo")),
    "half": pyarrow.array([0.5]).cast(pyarrow.float16()),
    "map": pyarrow.array([[("key", "value")]], pyarrow.map_(pyarrow.string(), pyarrow.string())),
}


MANUAL = (Path(__file__).parents[3] / "docs/generating.md").read_text()
*PYARROW_SETUP, PYARROW_READ = re.findall(r"(?m)^.*pyarrow\.\w.*$", MANUAL)

DATES = st.sampled_from(["1969-07-20", "1989-11-09", "2024-05-01T12:00:00Z"])
TEXTS = st.sampled_from(["Paris", "42", ""]) | DATES
NUMBERS = st.sampled_from([0, 7, 2**62 + 1, 0.5, 1 / 3])
ARGUMENTS = st.fixed_dictionaries({}, optional={"city": TEXTS, "day": DATES, "count": NUMBERS})
CALLS = st.lists(st.fixed_dictionaries({"name": TEXTS, "arguments": ARGUMENTS}), max_size=2)
MESSAGES = st.fixed_dictionaries({"content": TEXTS | st.none()}, optional={"tool_calls": CALLS})
VALUES = [
    st.lists(MESSAGES, max_size=3),
    CALLS,
    DATES,
    TEXTS,
    NUMBERS,
    st.lists(TEXTS, max_size=2),
    st.lists(NUMBERS | st.none(), max_size=2),
    TEXTS | NUMBERS | st.booleans(),
    TEXTS | st.lists(ARGUMENTS, max_size=2),
]


@st.composite
def draw_rows(draw):
    columns = {name: draw(st.sampled_from(VALUES)) | st.none() for name in "abc"}
    return draw(st.lists(st.fixed_dictionaries({}, optional=columns), min_size=4, max_size=12))


def write_output(folder, rows, inputs_per_part=1):
    output = OutputFolder(FolderStore(folder.absolute()), MapSource(rows, None))
    lines = [encode_rows(position, row) for position, row in enumerate(rows)]
    for part in batched(enumerate(lines), inputs_per_part):
        output.commit(dict(part))
    return lines


def load(folder):
    dataset = datasets.load_dataset("json", data_dir=str(folder), split="train", cache_dir="cache")
    return dataset.features, sorted(dataset, key=lambda row: row["input_index"])


def assert_loads_as_one_file(folder, lines):
    single = Path(tempfile.mkdtemp(dir="."))
    (single / "rows.jsonl").write_bytes(b"".join(lines))
    assert load(folder) == load(single)


def read_with_pyarrow(folder):
    names = {"glob": glob, "pyarrow": pyarrow}
    exec("\n".join(PYARROW_SETUP).replace("answers", folder), names)
    return eval(PYARROW_READ.replace("answers", folder), names)


def check(name, rows):
    folder = Path(name)
    lines = write_output(folder, rows)
    assert_loads_as_one_file(folder, lines)
    frames = [pandas.read_json(file, lines=True) for file in folder.glob("*.jsonl")]
    assert len(pandas.concat(frames)) == len(rows), name
    if name not in MIXED_COLUMNS:
        table = read_with_pyarrow(name)
        assert (len(table), set(table.column_names)) == (len(rows), set(json.loads(lines[-1])))


@settings(max_examples=40, deadline=None, derandomize=True, database=None)
@given(draw_rows(), st.integers(1, 3))
def check_any_rows_load_as_one_file(rows, inputs_per_part):
    folder = Path(tempfile.mkdtemp(dir="."))
    assert_loads_as_one_file(folder, write_output(folder, rows, inputs_per_part))


def check_pyarrow_reads_large_files_with_one_thread():
    pyarrow.set_cpu_count(1)
    write_output(Path("large"), [{"answer": 1000 * "x"}] * 12_000, 4000)
    assert len(read_with_pyarrow("large")) == 12_000


def check_edited_dataset():
    def open_output(texts):
        datasets.Dataset.from_dict({"text": texts}).save_to_disk("inputs")
        dataset = datasets.load_from_disk("inputs").with_transform(lambda _: 1 / 0)
        output = OutputFolder(FolderStore(Path("edited").absolute()), MapSource(dataset, None))
        output.check_inputs()
        return output

    texts = list(map(str, range(100)))
    output = open_output(texts)
    with pytest.raises(ZeroDivisionError):
        output.inputs.read(0, range(100))
    output.commit(dict.fromkeys(range(100), b""))
    open_output([*texts, "appended"])
    with pytest.raises(runtime.MisuseError, match="input 1 was edited"):
        open_output(["0", "7", *texts[2:]])


for name, values in (COLUMNS | MIXED_COLUMNS).items():
    check(name, [{name: value} for value in values * 2])
check("late", [{}, {}, {"late": 1}, {}, {"late": 2}])
check_any_rows_load_as_one_file()
check_pyarrow_reads_large_files_with_one_thread()
check_edited_dataset()

pyarrow.parquet.write_table(pyarrow.table(PARQUET_COLUMNS), "table.parquet")
runtime.DatasetRegistry().register("table", "table.parquet", "parquet")
check("parquet", list(runtime.ShardedDataset("table")))
