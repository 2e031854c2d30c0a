"""In dynamic mode, what one reader has not consumed goes to the next."""

from itertools import islice

import pytest
from torch.utils.data import DataLoader

from runtime import DatasetRegistry, MisuseError, ShardedDataset, ShardIterator
from runtime.base import waits
from runtime.coordinator import links
from runtime.datasets import leases
from runtime.datasets.loading import loader

SAMPLES = list(range(7))


@pytest.fixture(autouse=True)
def _register_shards_of_three(tmp_path, monkeypatch):
    link = links.InProcessLink()
    monkeypatch.setattr(links, "_get_in_process_link", lambda: link)
    monkeypatch.setenv("RUNTIME_DATASET_CACHE_DIR", str(tmp_path / "cache"))
    leases._finished_epochs.clear()
    path = tmp_path / "rows.jsonl"
    path.write_text("".join(f"{sample}\n" for sample in SAMPLES))
    DatasetRegistry().register("rows", path, "jsonl", shard_size=3)


@pytest.mark.parametrize("count", range(1, len(SAMPLES)))
def test_the_next_reader_goes_on_where_a_closed_dataset_has_stopped(count):
    first = ShardedDataset("rows", mode="dynamic")
    consumed = list(islice(first, count))
    first.close()

    assert consumed + list(ShardedDataset("rows", mode="dynamic")) == SAMPLES


@pytest.mark.parametrize("count", range(3))
def test_a_closed_iterator_gives_back_the_shard_that_it_has_not_acknowledged(count):
    first = ShardIterator("rows", mode="dynamic")
    consumed = []
    for shard in islice(first, count):
        consumed += first.read(shard)
        first.ack()
    next(first)
    first.close()

    second = ShardIterator("rows", mode="dynamic")
    for shard in second:
        consumed += second.read(shard)
        second.ack()
    assert consumed == SAMPLES


def reset_first(dataset):
    dataset.reset()
    return DataLoader(dataset, 2)


@pytest.mark.parametrize(
    ("make_loader", "is_refused"),
    [
        (lambda dataset: DataLoader(dataset, 2), True),
        (lambda dataset: DataLoader(dataset, 3), True),  # Only its last batch is at risk.
        (lambda dataset: DataLoader(dataset, 1), False),
        (lambda dataset: DataLoader(dataset.batch(2), None), False),
        (lambda dataset: dataset.batch(2).prefetch(2), False),
        (lambda dataset: loader(dataset, 2), False),
        (reset_first, False),
    ],
)
def test_no_shard_is_done_before_the_loop_has_its_samples(make_loader, is_refused):
    dataset = ShardedDataset("rows", mode="dynamic")
    batches = make_loader(dataset)
    if is_refused:
        with pytest.raises(MisuseError, match=r"runtime\.data\.loader\("):
            next(iter(batches))
        dataset.close()
        batches = loader(ShardedDataset("rows", mode="dynamic"), 2)
    assert [int(sample) for batch in batches for sample in batch] == SAMPLES


def test_a_look_consumes_nothing_and_a_loop_inside_another_is_refused():
    batches = loader(ShardedDataset("rows", mode="dynamic"), 3, collate_fn=list)
    assert next(iter(batches)) == SAMPLES[:3]
    assert [sample for batch in batches for sample in batch] == SAMPLES
    with pytest.raises(MisuseError, match="has taken samples from this loop"):
        [list(islice(batches, 2)) for _ in batches]


def test_each_acknowledged_shard_counts_as_progress():
    before = waits.progress.items_moved
    shards = ShardIterator("rows", mode="dynamic")
    counts = []
    for _ in shards:
        shards.ack()
        counts.append(waits.progress.items_moved - before)
    assert counts == [1, 2, 3]


def test_a_second_pass_with_a_new_dataset_is_refused_and_not_empty():
    assert list(ShardedDataset("rows", mode="dynamic")) == SAMPLES
    second = ShardedDataset("rows", mode="dynamic")
    with pytest.raises(MisuseError, match="give epoch=1, or call reset"):
        list(second)
    assert list(ShardedDataset("rows", epoch=1, mode="dynamic")) == SAMPLES
    second.reset()
    assert list(second) == SAMPLES


def test_a_reader_for_which_others_have_left_nothing_ends_quietly(caplog):
    late = ShardedDataset("rows", mode="dynamic")
    assert list(ShardedDataset("rows", mode="dynamic")) == SAMPLES
    assert list(late) == []
    assert list(ShardIterator("rows", mode="dynamic")) == []
    assert not caplog.messages
