"""Write outputs with one file for each row, and load them with `datasets`, pyarrow and pandas."""

import json
import math
from datetime import datetime, time, timedelta
from decimal import Decimal
from pathlib import Path

import datasets
import pandas
import pyarrow
import pyarrow.dataset
import pyarrow.parquet
import pytest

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
    "answer": ["2024-05-01", "2024-05-01", "in May"],
    "born": ["2024-05-01", "2024-05-01", "0000-00-00"],
    "asked": [datetime(2024, 5, 1), datetime(2024, 5, 1), datetime(2024, 5, 1, microsecond=5)],
    "hash": [1, 1, 2**63],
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


def check(name, rows):
    folder = Path(name).absolute()
    output = OutputFolder(FolderStore(folder), MapSource(rows, None))
    for position, row in enumerate(rows):
        output.commit({position: encode_rows(position, row)})
    last_row = json.loads(encode_rows(len(rows) - 1, rows[-1]))

    dataset = datasets.load_dataset("json", data_dir=name, split="train", cache_dir="cache")
    assert len(dataset) == len(rows), name
    assert last_row in list(dataset), name
    frames = [pandas.read_json(file, lines=True) for file in folder.glob("*.jsonl")]
    assert len(pandas.concat(frames)) == len(rows), name
    if name not in MIXED_COLUMNS:
        # Use no threads, since pyarrow 27 can hang on several JSON files if its pool has only one.
        table = pyarrow.dataset.dataset(folder, format="json").to_table(use_threads=False)
        assert (len(table), set(table.column_names)) == (len(rows), set(last_row)), name
    return dataset


def check_exact_floats():
    floats = [0.5, -1.2345678901234567e-12, 0.1 + 0.2, 123456789.12345679]
    calls = [{}, {"city": "Oslo"}, {"day": 1}, None]
    rows = [{"calls": [call], "logprobs": [x, 1.0]} for call, x in zip(calls, floats, strict=True)]
    dataset = check("floats", rows).sort("input_index")
    assert list(dataset["logprobs"]) == [[x, 1.0] for x in floats]
    assert dataset[1]["calls"] == [{"city": "Oslo", "day": None}]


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
check_exact_floats()
check_edited_dataset()

pyarrow.parquet.write_table(pyarrow.table(PARQUET_COLUMNS), "table.parquet")
runtime.DatasetRegistry().register("table", "table.parquet", "parquet")
check("parquet", list(runtime.ShardedDataset("table")))
