"""What `register` says and when it looks at the files again; members and epochs."""

import math

import pytest

from runtime import DatasetError, DatasetRegistry, MisuseError, ShardedDataset
from runtime.calls.identity import identify_launched_rank
from runtime.coordinator import links
from runtime.datasets.index import Index


@pytest.fixture
def rows(tmp_path):
    path = tmp_path / "rows.jsonl"
    path.write_text("1\n2\n3\n")
    return path


@pytest.fixture
def registry(monkeypatch):
    """Return a registry with a ledger of its own, since members belong to all datasets."""
    link = links.InProcessLink()
    monkeypatch.setattr(links, "_get_in_process_link", lambda: link)
    return DatasetRegistry()


def test_a_rank_unpacks_before_it_waits_for_the_others_and_briefly_if_late(rows, monkeypatch):
    events = []
    limits_s = []
    leases = links.InProcessLink()

    class SharedLink(links.ControlLink):
        def submit(self, request, timeout=None):
            if "Unpacking" in type(request).__name__:
                events.append(type(request).__name__)
            return leases.submit(request)

    def unpack_files(index, seconds):
        events.append("unpack")
        limits_s.append(seconds)

    link = SharedLink(identify_launched_rank())
    link.world_size = 2
    monkeypatch.setattr(links, "_get_in_process_link", lambda: link)
    monkeypatch.setattr(Index, "unpack_files", unpack_files)
    for _ in range(2):
        DatasetRegistry().register("together", rows, "jsonl")
    assert events == 2 * ["BeginUnpacking", "unpack", "EndUnpacking", "WaitForUnpacking"]
    assert limits_s == [math.inf, 60]


def test_it_says_once_what_it_took(rows, capsys, caplog):
    for _ in range(2):
        DatasetRegistry().register("told", rows, "jsonl", shuffle=True, seed=3)
    assert capsys.readouterr().err == "runtime: dataset 'told': 3 samples in 1 file (rows.jsonl)\n"
    assert not caplog.text


def test_the_summary_names_the_title_of_a_table(tmp_path, capsys):
    path = tmp_path / "people.csv"
    path.write_text("Report\nname;age\nAnn;3\n")
    DatasetRegistry().register("titled", path, "csv")
    assert "1 sample in 1 file (people.csv); left out the title 'Report'" in capsys.readouterr().err


def test_of_ranks_that_share_no_ledger_only_the_first_reports(rows, capsys, caplog, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    link = links.InProcessLink()
    monkeypatch.setattr(links, "_get_in_process_link", lambda: link)
    DatasetRegistry().register("told", rows, "jsonl")
    assert not capsys.readouterr().err + caplog.text


def test_a_ledger_that_knows_the_dataset_notices_swapped_files(tmp_path):
    def open_files(contents):
        for name, content in zip("abcd", contents, strict=True):
            (tmp_path / f"{name}.jsonl").write_text(content)
        DatasetRegistry().register("swapped", tmp_path, "jsonl")
        return ShardedDataset("swapped")

    state = open_files("1234").state_dict()
    open_files("1234").load_state_dict(state)
    with pytest.raises(MisuseError, match="in another order"):
        open_files("1324").load_state_dict(state)


def test_a_dict_of_splits_is_refused_as_the_path():
    with pytest.raises(MisuseError, match="register each split under an id of its own"):
        DatasetRegistry().register("splits", {"train": "a.jsonl"}, "jsonl")


def test_a_removed_worker_gives_its_shards_to_the_others_which_keep_their_own(registry):
    def list_shards(worker):
        return {assigned.shard_id for assigned in registry.get_assignment("d", worker, epoch=0)}

    registry.register("d", "/nowhere", "parquet", total_samples=12, shard_size=1)
    # Several ranks may report the same change.
    for name in ("first", "second", "third", "second"):
        registry.add_worker(name)
    before = [list_shards(worker) for worker in ("first", "second", "third")]
    assert list(map(len, before)) == [4, 4, 4]

    registry.remove_worker("second")
    first, second, third = [list_shards(worker) for worker in ("first", "second", "third")]
    assert (len(first), second, len(third)) == (6, set(), 6)
    assert first > before[0]
    assert third > before[2]
    assert first | third == set(range(12))
    with pytest.raises(MisuseError, match="there is no worker 'fourth'"):
        registry.remove_worker("fourth")


def test_new_readers_begin_in_the_current_epoch(registry, rows):
    registry.register("d", rows, "jsonl")
    assert registry.current_epoch("d") == 0
    assert [registry.advance_epoch("d"), registry.advance_epoch("d")] == [1, 2]
    assert registry.current_epoch("d") == ShardedDataset("d").state_dict()["epoch"] == 2


def test_a_closed_dataset_gives_its_leased_shards_back(registry, rows):
    registry.register("d", rows, "jsonl", shard_size=3)
    dataset = ShardedDataset("d", mode="dynamic")
    samples = iter(dataset)
    assert next(samples) == 1
    assert registry.statistics("d").leased_shards == 1
    dataset.close()
    assert registry.statistics("d").leased_shards == 0
    assert list(ShardedDataset("d", mode="dynamic")) == [2, 3]


def test_a_file_that_is_deleted_after_registering_is_named(registry, rows):
    registry.register("d", rows, "jsonl")
    rows.unlink()
    with pytest.raises(DatasetError, match=r"rows\.jsonl: No such file"):
        list(ShardedDataset("d"))
