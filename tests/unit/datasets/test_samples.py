"""Samples are read by number, through a cache that may be stale, damaged, full or missing."""

import gzip
import itertools
import json
import os
import random
import resource
import select
import shutil
from collections import OrderedDict
from pathlib import Path
from types import SimpleNamespace

import msgspec  # noqa: F401 - or its import at the first sample would count as bytes read
import pyarrow
import pyarrow.parquet
import pytest

from runtime import DatasetError, DatasetRegistry, MisuseError, ShardedDataset, ShardIterator
from runtime.base import limits
from runtime.calls import identity
from runtime.datasets.cache import fetching, parts, scans
from runtime.datasets.files import read_ahead

ROWS = [{"id": str(n), "text": random.Random(n).randbytes(500).hex()} for n in range(400)]
FORMATS = {
    "jsonl": "jsonl",
    "jsonl.gz": "jsonl",
    "json": "json",
    "csv": "csv",
    "arrow": "arrow",
    "parquet": "parquet",
}


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    """Provide an empty cache, and make blocks so small that each file has several."""
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    monkeypatch.setattr(parts, "BLOCK_BYTES", 50_000)
    monkeypatch.setattr(scans, "_MIN_PARQUET_BLOCK_ROWS", 50)
    monkeypatch.setattr("runtime.datasets.samples._MIN_PRECACHED_BLOCK_BYTES", 100_000)
    return tmp_path / "cache"


def write_rows(path, rows):
    lines = "".join(json.dumps(row) + "\n" for row in rows)
    table = pyarrow.Table.from_pylist(rows)
    match path.suffix:
        case ".jsonl":
            path.write_text(lines)
        case ".gz":
            path.write_bytes(gzip.compress(lines.encode(), compresslevel=0, mtime=0))
        case ".json":
            path.write_text(json.dumps(rows))
        case ".csv":
            path.write_text("id,text\n" + "".join("{id},{text}\n".format(**row) for row in rows))
        case ".parquet":
            pyarrow.parquet.write_table(table, path, row_group_size=30, compression="none")
        case ".arrow":
            with pyarrow.ipc.new_stream(str(path), table.schema) as writer:
                writer.write_table(table)


def register(folder, ending, **options):
    path = folder / f"rows.{ending}"
    write_rows(path, ROWS)
    DatasetRegistry().register("d", path, FORMATS[ending], shard_size=25, **options)
    return path


def count_bytes_read():
    return int(Path("/proc/self/io").read_text().split()[1])


def forbid_cache(cache):
    # Unlike a folder's mode, a file in its place also stops root.
    cache.touch()
    cache.with_name("temporary").touch()


@pytest.mark.parametrize("ending", FORMATS)
def test_a_rank_reads_little_more_than_its_share(tmp_path, ending):
    share = register(tmp_path, ending, shuffle=True).stat().st_size / 8
    dataset = ShardedDataset("d", batch_size=16, rank=0, world_size=8)
    before = count_bytes_read()
    assert len(list(dataset)) == len(ROWS) / 8
    assert count_bytes_read() - before < 1.3 * share


def record_calls(monkeypatch, name):
    """Return a list that gets the arguments of each call of a function of `os`."""
    calls = []
    function = getattr(os, name)

    def call(*arguments):
        calls.append(arguments)
        return function(*arguments)

    monkeypatch.setattr(os, name, call)
    return calls


@pytest.fixture
def cold(monkeypatch):
    """Make each read look as if it had gone to the disk, which a folder in memory never does."""
    monkeypatch.setattr(read_ahead, "_count_fetched_blocks", itertools.count().__next__)
    monkeypatch.setattr(read_ahead, "_SAMPLES_BEFORE_PREDICTING", 0)


def test_a_sample_in_the_page_cache_takes_one_system_call(tmp_path, monkeypatch):
    monkeypatch.setattr(read_ahead, "_count_fetched_blocks", lambda: 0)
    register(tmp_path, "jsonl", shuffle=True)
    dataset = ShardedDataset("d", batch_size=16)
    reads = record_calls(monkeypatch, "pread")
    requests = record_calls(monkeypatch, "posix_fadvise")
    assert len(list(dataset)) == len(ROWS)
    assert len(reads) < len(ROWS) + 10
    assert not requests


@pytest.mark.parametrize("ending", ["jsonl", "jsonl.gz"])
def test_a_cold_rank_requests_its_own_samples_before_it_reads_them(
    tmp_path, monkeypatch, cold, ending
):
    monkeypatch.setattr(fetching, "_MAX_GAP_BYTES", -1)
    register(tmp_path, ending, shuffle=True)
    samples = iter(ShardedDataset("d", batch_size=48, rank=7, world_size=8))
    per_step = 6
    list(itertools.islice(samples, per_step))
    requests = record_calls(monkeypatch, "posix_fadvise")
    reads = record_calls(monkeypatch, "pread")
    list(itertools.islice(samples, per_step))
    requested = {(start, size) for _, start, size, _ in requests}

    # The last step is short, so that the rank's slice of it lies elsewhere.
    list(itertools.islice(samples, 6 * per_step))
    assert len(requested) == 7 * per_step
    assert requested <= {(start, size) for _, size, start in reads}


def test_requests_are_merged_and_reach_only_so_far(tmp_path, monkeypatch, cold):
    monkeypatch.setattr(read_ahead, "_AHEAD_BYTES", 50_000)
    monkeypatch.setattr(fetching, "_MAX_GAP_BYTES", 2000)
    size = register(tmp_path, "jsonl", shuffle=True).stat().st_size
    samples = iter(ShardedDataset("d", batch_size=8))
    requests = record_calls(monkeypatch, "posix_fadvise")
    list(itertools.islice(samples, 16))
    sizes = [size for _, _, size, _ in requests]
    assert 50_000 < sum(sizes) < size / 4
    assert max(sizes) > 2000


def test_samples_in_the_order_of_the_files_are_left_to_linux(tmp_path, monkeypatch, cold):
    register(tmp_path, "jsonl")
    requests = record_calls(monkeypatch, "posix_fadvise")
    assert list(ShardedDataset("d", batch_size=16)) == ROWS
    assert not requests


def test_a_cold_reader_mends_a_damaged_table_and_refuses_a_file_that_shrinks(tmp_path, cache, cold):
    path = register(tmp_path, "jsonl", shuffle=True)
    expected = list(ShardedDataset("d", batch_size=2))
    samples = iter(ShardedDataset("d", batch_size=2))
    (entry,) = cache.glob("*.entry")
    with entry.open("r+b") as file:
        file.write(b"\xff" * 1000)
    assert list(itertools.islice(samples, 200)) == expected[:200]

    os.truncate(path, 1000)
    with pytest.raises(DatasetError, match="has changed"):
        next(samples)


def test_only_the_table_of_the_current_shards_is_held(tmp_path):
    path = tmp_path / "lines.txt"
    path.write_text("a\n" * 2048)
    DatasetRegistry().register("d", path, "text", shard_size=512)
    dataset = ShardedDataset("d", batch_size=512)
    list(dataset)
    (ready,) = dataset._progress.cursor.source._reader._ready_parts
    assert list(ready.loaded._pages) == [6, 7]


def test_odd_json_values_are_those_of_the_standard_library(tmp_path):
    lines = [
        *("NaN", "[-Infinity]", "1e400", "1e-400", "-0", "-0.0", "1.0", "1E2", "5e-324"),
        *(str(2**64), str(-(2**63) - 1), "9" * 50, "0.1234567890123456789012345678901"),
        *(r'"\ud83d"', r'"\ud83d\ude00 \u0000"', '"\xa0ü"', '{"a": 1, "b": 2, "a": 3}'),
    ]
    path = tmp_path / "odd.jsonl"
    path.write_text("\n".join(lines))
    DatasetRegistry().register("d", path, "jsonl")
    assert ascii(list(ShardedDataset("d"))) == ascii([json.loads(line) for line in lines])


def test_a_resume_and_a_second_registration_read_nothing_again(tmp_path):
    path = register(tmp_path, "jsonl.gz", shuffle=True)
    dataset = ShardedDataset("d")
    samples = iter(dataset)
    for _ in range(300):
        next(samples)

    before = count_bytes_read()
    DatasetRegistry().register("again", path, "jsonl", shard_size=25, shuffle=True)
    resumed = ShardedDataset("again")
    resumed.load_state_dict(dataset.state_dict())
    sample = next(iter(resumed))
    one_buffer = 128 * 1024  # Newer Pythons read this much at once.
    assert count_bytes_read() - before < one_buffer + path.stat().st_size / 10
    assert sample == next(samples)


def swap_rows_in_the_middle(path):
    """Swap two texts of a file, whose size, time and ends stay the same. Return its new rows."""
    edited = [dict(row) for row in ROWS]
    edited[101]["text"] = ROWS[299]["text"]
    edited[299]["text"] = ROWS[101]["text"]
    before = path.stat()
    write_rows(path, edited)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert path.stat().st_size == before.st_size
    return edited


# In a compressed file any edit changes the end, and is refused.
EDITABLE_ENDINGS = [ending for ending in FORMATS if ending != "jsonl.gz"]


@pytest.mark.parametrize("ending", EDITABLE_ENDINGS)
def test_rows_that_move_within_an_epoch_are_refused(tmp_path, ending):
    path = register(tmp_path, ending)
    samples = iter(ShardedDataset("d"))
    assert list(itertools.islice(samples, 200)) == ROWS[:200]
    swap_rows_in_the_middle(path)
    with pytest.raises(DatasetError, match="has changed within an epoch"):
        list(samples)


@pytest.mark.parametrize("ending", EDITABLE_ENDINGS)
def test_an_edit_between_epochs_gives_no_stale_sample(tmp_path, ending):
    path = register(tmp_path, ending)
    dataset = ShardedDataset("d")
    assert list(dataset) == ROWS
    edited = swap_rows_in_the_middle(path)
    assert list(dataset) == edited
    assert list(ShardedDataset("d")) == edited


@pytest.mark.parametrize("ending", FORMATS)
@pytest.mark.parametrize("is_cached", [True, False])
def test_a_file_that_keeps_its_content_is_read_on(tmp_path, cache, caplog, ending, is_cached):
    path = register(tmp_path, ending)
    if not is_cached:
        shutil.rmtree(cache)
    samples = iter(ShardedDataset("d"))
    rows = list(itertools.islice(samples, 100))
    for change in (path.touch, lambda: path.chmod(0o600), lambda: write_rows(path, ROWS)):
        change()
        rows += itertools.islice(samples, 100)
    assert rows == ROWS
    assert not caplog.messages


def test_a_file_with_other_ends_is_refused_also_by_a_new_reader(tmp_path):
    path = register(tmp_path, "jsonl")
    samples = iter(ShardedDataset("d"))
    next(samples)
    write_rows(path, ROWS[::-1])
    with pytest.raises(DatasetError, match="rows would be repeated or missed"):
        list(samples)
    with pytest.raises(DatasetError, match="rows would be repeated or missed"):
        ShardedDataset("d")


def test_an_only_line_is_one_sample_if_other_files_have_lists_as_samples(tmp_path):
    pair = [{"text": "chosen"}, {"text": "rejected"}]
    contents = {
        "a.jsonl": f"{json.dumps(pair)}\n" * 2,
        "b.jsonl": f"{json.dumps(pair)}\n",
        "c.jsonl": json.dumps(pair, indent=2),
    }
    for name, content in contents.items():
        (tmp_path / name).write_text(content)
    DatasetRegistry().register("d", [tmp_path / name for name in contents], "jsonl")
    assert list(ShardedDataset("d")) == [pair, pair, pair, *pair]


def test_an_edit_that_changes_the_number_of_samples_is_refused(tmp_path):
    path = tmp_path / "lines.txt"
    unchanged_end = "line\n" * 1000
    path.write_text(f"{unchanged_end}a\nb\n{unchanged_end}")
    DatasetRegistry().register("d", path, "text")
    path.write_text(f"{unchanged_end}a b\n{unchanged_end}")
    with pytest.raises(DatasetError, match=r"lines\.txt has changed.*another number of samples"):
        list(ShardedDataset("d"))


def flip_bits(data):
    return bytes(byte ^ (place % 997 == 500) for place, byte in enumerate(data))


@pytest.mark.parametrize("ending", ["jsonl", "jsonl.gz", "parquet"])
@pytest.mark.parametrize(
    "damage",
    [flip_bits, lambda data: data[: len(data) // 2], lambda data: bytes(len(data))],
    ids=["flipped", "cut", "zeroed"],
)
def test_a_damaged_cache_is_made_again(tmp_path, cache, ending, damage):
    register(tmp_path, ending)
    dataset = ShardedDataset("d", batch_size=50)
    assert list(dataset) == ROWS

    # The first reader has the entries open, and the second finds them damaged.
    for open_reader in (lambda: dataset, lambda: ShardedDataset("d", batch_size=50)):
        entries = list(cache.glob("*.entry"))
        assert entries
        for entry in entries:
            entry.write_bytes(damage(entry.read_bytes()))
        assert list(open_reader()) == ROWS


@pytest.mark.parametrize("ending", FORMATS)
def test_a_host_without_the_cache_and_a_cache_deleted_in_mid_epoch(tmp_path, cache, ending):
    register(tmp_path, ending)
    shutil.rmtree(cache, ignore_errors=True)
    samples = iter(ShardedDataset("d"))
    first = next(samples)
    shutil.rmtree(cache)
    assert [first, *samples] == ROWS


def test_a_host_without_the_cache_indexes_only_the_blocks_that_it_needs(tmp_path, cache):
    size = register(tmp_path, "jsonl").stat().st_size
    shutil.rmtree(cache)
    shards = ShardIterator("d", mode="dynamic")
    shard = DatasetRegistry().get_assignment("d", 0, 0)[8]
    before = count_bytes_read()
    assert shards.read(shard) == ROWS[200:225]
    assert count_bytes_read() - before < size / 2


def test_ranks_that_cannot_share_leases_are_refused(tmp_path, cache, monkeypatch):
    register(tmp_path, "jsonl")
    ShardIterator("d", mode="dynamic")
    group = SimpleNamespace(get_rank=lambda: 1, get_world_size=lambda: 2)
    monkeypatch.setattr(identity, "get_torch_distributed", lambda: group)
    ShardIterator("d", mode="dynamic", alone=True)
    with pytest.raises(MisuseError, match="each rank would read all shards"):
        ShardIterator("d", mode="dynamic")


def test_the_temporary_folder_stands_in_for_a_cache_that_cannot_be_written(tmp_path, cache, caplog):
    cache.touch()
    register(tmp_path, "jsonl.gz")
    assert list(ShardedDataset("d")) == ROWS
    assert len(list(tmp_path.glob("temporary/*/*.entry"))) == 1
    assert caplog.text.count("RUNTIME_DATASET_CACHE_DIR") == 1


@pytest.mark.parametrize("ending", FORMATS)
def test_files_are_read_without_any_cache(tmp_path, cache, caplog, ending):
    forbid_cache(cache)
    register(tmp_path, ending, shuffle=True, total_samples=len(ROWS))
    assert sorted(ShardedDataset("d", mix=4), key=lambda row: int(row["id"])) == ROWS
    assert "own index in memory" in caplog.text


def test_a_large_conversion_without_a_cache_is_refused(tmp_path, cache, monkeypatch):
    forbid_cache(cache)
    monkeypatch.setattr(parts.WholeFile, "memory_limit", 1000)
    register(tmp_path, "jsonl")
    with pytest.raises(DatasetError, match=r"rows\.jsonl\.gz .* too large .*DATASET_CACHE_DIR"):
        register(tmp_path, "jsonl.gz")


def test_many_small_files_need_few_descriptors(tmp_path, monkeypatch):
    monkeypatch.setattr(fetching, "_MAX_OPEN_FILES", 128)
    for number in range(200):
        (tmp_path / f"{number}.txt").write_text(f"{number}\n")
    before = len(os.listdir("/proc/self/fd"))
    DatasetRegistry().register("d", tmp_path / "*.txt", "text", shuffle=True)
    dataset = ShardedDataset("d", batch_size=100)
    assert sorted(map(int, dataset)) == list(range(200))
    assert len(os.listdir("/proc/self/fd")) - before <= 130


def test_many_parts_stay_open_under_a_low_soft_limit(tmp_path, monkeypatch):
    old_limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if old_limits[1] < 4096:
        pytest.skip("the hard limit of open files is too low")
    monkeypatch.setattr(fetching, "_open_files", OrderedDict())
    path = tmp_path / "part"
    path.touch()
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, old_limits[1]))
    try:
        for owner in range(300):
            fetching._open_cached(str(path), owner)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, old_limits)
    assert len(fetching._open_files) == 300


def test_a_thousand_open_parts_leave_descriptors_for_select(tmp_path, monkeypatch):
    limits.raise_open_file_limit()
    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] < 4096:
        pytest.skip("the hard limit of open files is too low")
    monkeypatch.setattr(fetching, "_MAX_OPEN_FILES", 1200)
    monkeypatch.setattr(fetching, "_open_files", OrderedDict())
    path = tmp_path / "part"
    path.write_bytes(b"sample")
    files = [fetching._open_cached(str(path), owner) for owner in range(1200)]
    assert all(os.pread(file.descriptor, 6, 0) == b"sample" for file in files)
    assert not any(os.get_inheritable(file.descriptor) for file in files)
    with path.open() as programs_file:
        assert select.select([programs_file], [], [], 0)[0]
