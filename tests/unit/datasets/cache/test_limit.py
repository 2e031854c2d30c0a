"""What is unpacked, kept and read again when the datasets outgrow the cache's limit."""

import gzip
import os
import pickle
import shutil
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import pyarrow.parquet
import pytest

from runtime import DatasetError, DatasetRegistry, ShardedDataset, ShardIterator
from runtime.datasets import samples
from runtime.datasets.cache import fetching, folders, parts, scan_help, scans
from runtime.datasets.cache.entries import DamagedEntry
from runtime.datasets.index import Index
from runtime.datasets.samples import SampleReader

FILE_BYTES = 100_000
FILE_ROWS = 10
LIMIT_BYTES = 550_000
"""Five unpacked files fit the cache."""


class Host:
    """A cache with a small limit, and a clock on which unpacking a file takes `unpacking_s`."""

    def __init__(self, folder):
        self.folder = folder
        self.now = 1e9
        self.unpacking_s = 1
        self.unpacked = []
        self.peak_bytes = 0

    def note_unpacking(self, path):
        self.now += self.unpacking_s
        self.unpacked.append(Path(path).name.removesuffix(".gz"))
        self.peak_bytes = max(self.peak_bytes, self.measure_entries())

    def measure_entries(self):
        return sum(entry.stat().st_size for entry in self.folder.glob("*.entry"))

    def evict_all(self):
        for entry in self.folder.glob("*.entry"):
            entry.unlink()
        self.unpacked.clear()


@pytest.fixture(autouse=True)
def host(tmp_path, monkeypatch):
    host = Host(tmp_path / "cache")
    get_folder = folders._get_folder
    utime = os.utime
    write = parts.WholeFile._write

    def get_small_folder(path, limit, *rest, **named):
        return get_folder(path, LIMIT_BYTES, *rest, **named)

    def touch(path, times=None):
        utime(path, times or (host.now, host.now))

    def write_and_note(part, *arguments):
        host.note_unpacking(part.file.path)
        write(part, *arguments)

    clock = SimpleNamespace(
        CLOCK_REALTIME=0, clock_gettime=lambda _: host.now, monotonic=lambda: host.now
    )
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(host.folder))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    monkeypatch.setattr(folders, "_get_folder", get_small_folder)
    monkeypatch.setattr(folders, "_BYTES_BETWEEN_SPACE_CHECKS", 1)
    monkeypatch.setattr(folders, "time", clock)
    monkeypatch.setattr(samples, "time", clock)
    monkeypatch.setattr(samples, "_MAX_PRECACHED_BYTES", 0)
    monkeypatch.setattr(scans, "_MAX_SMALL_DATASET_BYTES", 0)
    monkeypatch.setattr(os, "utime", touch)
    monkeypatch.setattr(parts.WholeFile, "_write", write_and_note)
    return host


@pytest.fixture
def make_corpus(tmp_path):
    """Provide a function that writes gzip files, whose lines begin with their sample's number."""

    def make_corpus(name, file_count, file_bytes=FILE_BYTES):
        padding = " " * (file_bytes // FILE_ROWS)
        paths = [tmp_path / f"{name}{number}.gz" for number in range(file_count)]
        for number, path in enumerate(paths):
            rows = range(number * FILE_ROWS, (number + 1) * FILE_ROWS)
            path.write_bytes(gzip.compress("".join(f"{row}{padding}\n" for row in rows).encode()))
        sizes = [path.stat().st_size for path in paths]
        return Index("text", list(map(str, paths)), sizes, "", {}, "{}", FILE_ROWS, 0, total=0)

    return make_corpus


def register(name, corpus):
    DatasetRegistry().register(name, corpus.files, "text")


@pytest.mark.parametrize("file_counts", [[20], [4] * 5], ids=["one source", "a blend"])
def test_a_quick_scan_keeps_the_limit(host, make_corpus, file_counts):
    for number, file_count in enumerate(file_counts):
        register(f"source{number}", make_corpus(f"source{number}-", file_count))
    assert len(host.unpacked) == sum(file_counts)
    assert host.peak_bytes <= LIMIT_BYTES + FILE_BYTES


def test_a_scan_of_many_small_sources_exceeds_the_limit_by_one_of_them(
    host, make_corpus, monkeypatch
):
    monkeypatch.setattr(scans, "_MAX_SMALL_DATASET_BYTES", LIMIT_BYTES)
    for number in range(10):
        register(f"source{number}", make_corpus(f"source{number}-", 2))
    assert host.peak_bytes <= LIMIT_BYTES + 2 * FILE_BYTES


def test_a_stage_that_fits_is_unpacked_once_beside_one_that_is_still_in_use(host, make_corpus):
    for stage in ("easy", "hard"):
        register(stage, make_corpus(stage, 4))
        list(ShardedDataset(stage))
    assert len(host.unpacked) == 8


def test_a_huge_only_file_outlasts_the_scan_of_the_next_dataset(host, make_corpus):
    register("train", make_corpus("train", 1, file_bytes=2 * LIMIT_BYTES))
    register("test", make_corpus("test", 2))
    list(ShardedDataset("train"))
    assert host.unpacked == ["train0", "test0", "test1"]


@pytest.mark.parametrize(
    ("file_counts", "unpacked_counts"),
    [([3, 3, 2], [3, 0, 2]), ([6, 2], [0, 2]), ([5, 1], [5, 1])],
    ids=["the earlier come first", "too large takes no room", "an only file"],
)
def test_a_restart_unpacks_the_sources_that_fit_together(
    host, make_corpus, file_counts, unpacked_counts
):
    indexes = [make_corpus(f"source{n}-", count).scan() for n, count in enumerate(file_counts)]
    host.evict_all()
    for index, count in zip(indexes, unpacked_counts, strict=True):
        index.unpack_files()
        assert len(host.unpacked) == count
        host.unpacked.clear()


def test_small_sources_are_cached_before_the_first_read_only_if_they_fit_together(
    host, make_corpus, monkeypatch
):
    monkeypatch.setattr(samples, "_MAX_PRECACHED_BYTES", LIMIT_BYTES)
    indexes = [make_corpus(name, 3).scan() for name in ("first", "second")]
    host.evict_all()
    for index in indexes:
        SampleReader(index).prepare()
    assert host.unpacked == ["first0", "first1", "first2"]


def test_files_that_are_registered_twice_count_once(host, make_corpus):
    train = make_corpus("train", 3).scan()
    test = make_corpus("test", 2).scan()
    host.evict_all()
    for index in (train, train, test):
        index.unpack_files()
    assert len(host.unpacked) == 5


def test_another_host_stops_unpacking_a_source_that_does_not_fit_beside_the_first(
    host, make_corpus, monkeypatch
):
    monkeypatch.setattr(scan_help, "_OWN_WORK_AFTER_S", -1)
    monkeypatch.setattr(scan_help, "_wait_until_done", lambda *_: False)
    register("first", make_corpus("first", 3))
    make_corpus("second", 3).help_to_scan(Future())
    assert host.unpacked[3:] == ["second0"]


def read_a_shard(dataset):
    shards = ShardIterator("easy", batch_size=1)
    shards.read(next(shards))


@pytest.mark.parametrize(
    ("use", "is_unpacked"),
    [
        pytest.param(list, True, id="read"),
        pytest.param(read_a_shard, True, id="read by shards"),
        pytest.param(pickle.dumps, True, id="sent to a spawned worker"),
        pytest.param(lambda data: data.load_state_dict(data.state_dict()), True, id="resumed"),
        pytest.param(lambda data: data.map(int), False, id="only prepared for a blend"),
    ],
)
def test_a_stage_that_was_used_leaves_its_room_to_the_next(host, make_corpus, use, is_unpacked):
    hard = make_corpus("hard", 3)
    hard.scan()
    host.evict_all()
    register("easy", make_corpus("easy", 3))
    use(ShardedDataset("easy"))
    register("hard", hard)
    assert host.unpacked[3:] == ["hard0", "hard1", "hard2"] * is_unpacked


def test_unpacking_for_a_window_does_not_evict_its_other_files(host, make_corpus):
    index = make_corpus("web", 10).scan()
    host.unpacked.clear()
    reader = SampleReader(index)
    shards = [index.find_samples(shard) for shard in (0, 1, 2, 5)]
    reader.expect(shards)
    for shard in shards:
        reader.read(shard)
    assert host.unpacked == ["web0", "web1", "web2"]


@pytest.mark.parametrize(("unpacking_s", "most_unpacked"), [(40, 12), (200, 24)])
def test_a_batch_may_need_more_files_than_fit_the_cache_or_stay_open(
    host, make_corpus, monkeypatch, unpacking_s, most_unpacked
):
    monkeypatch.setattr(fetching, "_MAX_OPEN_FILES", 2)
    index = make_corpus("web", 12).scan()
    host.evict_all()
    host.unpacking_s = unpacking_s
    numbers = [*range(0, index.total, FILE_ROWS), *range(1, index.total, FILE_ROWS)]
    assert list(map(int, SampleReader(index).read(numbers))) == numbers
    assert len(host.unpacked) <= most_unpacked


def test_a_batch_is_read_though_each_new_entry_evicts_all_others(host, make_corpus, monkeypatch):
    monkeypatch.setattr(fetching, "_MAX_OPEN_FILES", 1)
    monkeypatch.setattr(folders, "EVICTION_GRACE_S", 0)
    index = make_corpus("web", 6, file_bytes=LIMIT_BYTES).scan()
    numbers = list(range(0, index.total, FILE_ROWS)) * 2
    assert list(map(int, SampleReader(index).read(numbers))) == numbers


def test_an_entry_that_is_damaged_each_time_ends_the_read(make_corpus, monkeypatch):
    index = make_corpus("web", 2).scan()
    read_sample = fetching.LoadedEntry.read_sample

    def read_only_first_file(loaded, number):
        if loaded.path != index.files[0]:
            raise DamagedEntry
        return read_sample(loaded, number)

    monkeypatch.setattr(fetching.LoadedEntry, "read_sample", read_only_first_file)
    with pytest.raises(DatasetError, match=r"web1\.gz, or its cache, changes while it is read"):
        SampleReader(index).read([0, FILE_ROWS])


@pytest.mark.parametrize(
    ("shard_count", "disk_bytes", "is_whole"),
    [(4, 4_500_000, True), (3, 4_500_000, False), (4, 3_500_000, False)],
    ids=["few groups", "more groups than shards", "small disk"],
)
def test_row_groups_beyond_the_limit_stay_whole_if_most_windows_need_them(
    tmp_path, host, monkeypatch, shard_count, disk_bytes, is_whole
):
    def measure_disk(path):
        return SimpleNamespace(total=disk_bytes, free=disk_bytes - host.measure_entries())

    monkeypatch.setattr(shutil, "disk_usage", measure_disk)
    group_rows = 1000
    path = tmp_path / "web.parquet"
    table = pyarrow.table({"n": range(4 * group_rows), "text": ["a" * 480] * 4 * group_rows})
    pyarrow.parquet.write_table(table, path, row_group_size=group_rows)
    index = Index("parquet", [str(path)], [path.stat().st_size], "", {}, "{}", 10, 0, 0).scan()

    reader = SampleReader(index)
    shards = [index.find_samples(100 * group) for group in range(shard_count)]
    reader.expect(shards)
    for shard in shards:
        assert [row["n"] for row in reader.read(shard)] == list(shard)
    rows_per_entry = group_rows if is_whole else index.shard_size
    assert host.measure_entries() == pytest.approx(shard_count * rows_per_entry * 500, rel=0.1)
