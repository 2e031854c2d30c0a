"""Files of the real writers, `datasets` and pandas, give the rows that went into them."""

READ = """
import runtime


def read(path, format, **options):
    runtime.DatasetRegistry().register(path, path, format, **options)
    return list(runtime.ShardedDataset(path))
"""

WRITERS = r"""
import datasets
import pandas
import pyarrow.parquet

texts = ['"Yes," he said', "two\\\nlines\\\tü", "a/b 😀"]
rows = [{"text": text, "ids": [n, 1], "turns": [{"role": "user"}]} for n, text in enumerate(texts)]

dataset = datasets.Dataset.from_list(rows)
dataset.save_to_disk("saved", num_shards=2)
dataset.to_json("hub.jsonl.gz", compression="gzip", batch_size=1)
dataset.to_parquet("hub.parquet")
assert read("saved", "arrow") == rows
assert read("hub.jsonl.gz", "json") == rows
assert read("hub.parquet", "parquet") == rows

calls = [[{"name": "f", "arguments": {"city": city}}] for city in ("Oslo", ["Rome", 0.5], None)]
call = {"name": datasets.Value("string"), "arguments": datasets.Json()}
grid = datasets.Array2D((2, 1), "int64")
features = {"calls": datasets.List(call), "any": datasets.Json(), "grid": grid}
columns = {"calls": calls, "any": ["text", None, [1, {}]], "grid": [[[1], [2]]] * 3}
typed = datasets.Dataset.from_dict(columns, datasets.Features(features))
typed.save_to_disk("typed")
typed.to_parquet("typed.parquet")
assert read("typed", "arrow", decode=True) == list(typed)
assert read("typed.parquet", "parquet", decode=True) == list(typed)

frame = pandas.DataFrame(rows)
layouts = {
    "columns": {},
    "split": {},
    "records": {},
    "index": {"orient": "index"},
}
for orient, options in layouts.items():
    frame.to_json(f"{orient}.json.zst", orient=orient)
    assert read(f"{orient}.json.zst", "json", **options) == rows
frame.to_json("table.json", orient="table", index=False)
assert read("table.json", "json", field="data") == rows
frame.astype(str).to_csv("frame.tsv.gz", sep="\t", index=False)
assert [row["text"] for row in read("frame.tsv.gz", "tsv")] == texts

frame[:1].to_parquet("part-0.parquet")
frame.iloc[[1, 2, 0]].to_parquet("part-1.parquet")
assert read("part-*.parquet", "parquet") == [rows[0], rows[1], rows[2], rows[0]]

moment = pandas.Timestamp("2024-01-02 03:04:05.000006007", tz="Europe/Berlin")
spans = pyarrow.array([[1007]], pyarrow.list_(pyarrow.duration("ns")))
table = pyarrow.table({"at": pandas.Series([moment]), "spans": spans})
pyarrow.parquet.write_table(table, "times.parquet")
assert read("times.parquet", "parquet") == [{"at": moment, "spans": [pandas.Timedelta(1007)]}]
"""

WITHOUT_PANDAS = """
try:
    read("bare.parquet", "parquet")
except runtime.DatasetError as error:
    print(error)
"""


def test_files_of_real_writers_are_read_with_and_without_pandas(write, shell):
    write("writers.py", READ + WRITERS)
    shell("python writers.py")

    write("bare/pandas.py", "raise ImportError")
    write("bare/read.py", READ + WITHOUT_PANDAS)
    output = shell("cp times.parquet bare.parquet; python bare/read.py")
    assert "row 1: cannot read the value of 'at', which columns= can leave out" in output
    assert "pandas" in output
