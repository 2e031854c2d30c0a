"""Decide what becomes of a loader that accelerate prepares. `tests/libraries` has the real one."""

import sys
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from runtime import MisuseError, ShardedDataset
from runtime.data import loader
from runtime.datasets import callers, prepared
from runtime.datasets.accelerate import gathering
from runtime.datasets.loading import ShardedLoader


@pytest.fixture(autouse=True)
def _do_without_accelerate(monkeypatch):
    monkeypatch.setattr(prepared.private_names, "require", lambda *_: None)


def prepare(batches, world=2, **settings):
    """Prepare a loader for the last of `world` ranks."""

    def original(
        dataloader,
        split_batches=False,
        dispatch_batches=None,
        use_stateful_dataloader=False,
        non_blocking=False,
    ):
        is_sharded = world > 1 and not (dispatch_batches or split_batches)
        shard = SimpleNamespace(process_index=world - 1, num_processes=world)
        return SimpleNamespace(dataset=shard if is_sharded else None, device="cpu", of=dataloader)

    return prepared.prepare_data_loader(original, batches, **settings)


def make_dataset(**options):
    return ShardedDataset(range(10), **options)


@pytest.mark.parametrize(
    ("make", "settings", "size", "expected"),
    [
        (lambda data: DataLoader(data, 2), {}, 2, [[2, 3], [6, 7], [9]]),
        (lambda data: DataLoader(data, 2, drop_last=True), {}, 2, [[2, 3], [6, 7]]),
        (lambda data: DataLoader(data, 4), {"split_batches": True}, 4, [[2, 3], [6, 7], [9]]),
        (lambda data: DataLoader(data.batch(2), None), {}, 2, [[2, 3], [6, 7], [9]]),
        (lambda data: loader(data, 2), {"split_batches": True}, 4, [[2, 3], [6, 7], [9]]),
    ],
)
def test_a_prepared_loader_reads_as_the_rank_of_accelerate(make, settings, size, expected):
    batches = prepare(make(make_dataset()), non_blocking=True, **settings)
    assert (batches.batch_size, batches.total_batch_size) == (size, 4)
    assert (batches.total_dataset_length, batches.remainder) == (10, 0)
    assert (batches.device, batches.non_blocking) == ("cpu", True)
    assert batches.use_stateful_dataloader
    assert [list(batch) for batch in ShardedLoader.__iter__(batches)] == expected


def test_only_a_loader_that_cannot_be_converted_is_left_to_accelerate(eleven):
    for dataset, size, world, is_left in [
        (range(3), 2, 2, True),
        (ShardedDataset(eleven, mode="dynamic"), 2, 2, True),
        (make_dataset(), None, 2, True),
        (make_dataset().batch(2), 2, 2, True),
        (make_dataset().batch(2, drop_last=True), None, 2, True),
        (make_dataset(rank=0, world_size=1), 2, 2, True),
        (make_dataset(rank=1, world_size=2), 2, 2, False),
        (make_dataset(rank=1, world_size=2), 2, 1, False),
        (make_dataset().filter(bool), 2, 1, True),
        (make_dataset().filter(bool), 2, 2, False),
        (make_dataset().map(str), 2, 1, False),
    ]:
        batches = prepare(DataLoader(dataset, size), world)
        assert isinstance(batches, prepared.PreparedLoader) != is_left


def test_a_rank_that_contradicts_accelerate_is_refused():
    with pytest.raises(MisuseError, match=r"read as rank 0 of 2, but .* rank 1 of 2"):
        prepare(DataLoader(make_dataset(rank=0, world_size=2)))


def test_an_evaluation_gets_all_samples_of_the_first_epoch(monkeypatch):
    monkeypatch.setattr(prepared, "list_callers", lambda: ["Trainer.get_eval_dataloader"])
    dataset = make_dataset(shuffle=True, seed=1).map(str)
    batches = prepare(DataLoader(dataset, 10, collate_fn=list)).of
    samples = list(dataset)
    assert list(batches) == [samples]
    assert batches.dataset[3] == samples[3]


def test_lengths_are_compared_only_where_batches_may_be_uneven():
    even = prepare(loader(make_dataset(), 2))
    assert not gathering._may_be_uneven(even)
    assert not gathering._may_be_uneven(None)
    assert not gathering._may_be_uneven(prepare(loader(make_dataset().filter(bool)), world=1))
    even.end_of_dataloader = True
    assert gathering._may_be_uneven(even)
    assert gathering._may_be_uneven(prepare(loader(make_dataset().filter(bool))))
    assert gathering._may_be_uneven(prepare(loader(make_dataset(), global_batch_size=3)))


@pytest.mark.parametrize("own_length", range(4))
@pytest.mark.parametrize("row_shape", [(), (2,)])
def test_rows_are_gathered_without_their_padding(own_length, row_shape):
    def gather_equal(tensor):
        # The other rank has two rows of twos, so its length is a two as well.
        return torch.cat([tensor, torch.full_like(tensor, 2)])

    own = torch.ones(own_length, *row_shape)
    expected = torch.cat([own, torch.full((2, *row_shape), 2)])
    assert gathering._gather_rows(gather_equal, own).equal(expected)


@pytest.mark.parametrize(
    ("caller", "refused", "reads_ahead"),
    [
        ("IterableDatasetShard", [("dynamic", 1), ("ordered", 2)], False),
        ("DataLoaderDispatcher", [("ordered", 2)], True),
        ("DataLoaderShard", [], True),
    ],
)
def test_a_second_sharding_is_refused(monkeypatch, caller, refused, reads_ahead):
    monkeypatch.setitem(sys.modules, "accelerate", SimpleNamespace())
    monkeypatch.setattr(callers, "list_callers", lambda: [f"{caller}.__iter__"])
    assert callers.is_called_by_accelerate() == reads_ahead
    for mode, world in [("dynamic", 1), ("ordered", 1), ("ordered", 2)]:
        cursor = SimpleNamespace(mode=mode, world=world, source=SimpleNamespace(name="rows"))
        if (mode, world) in refused:
            with pytest.raises(MisuseError, match="would shard 'rows' a second time"):
                callers.refuse_second_sharding(cursor)
        else:
            callers.refuse_second_sharding(cursor)


def test_accelerate_knows_the_running_loader_and_its_last_batch(monkeypatch):
    active = []
    state = SimpleNamespace(
        initialized=True, _add_dataloader=active.append, _remove_dataloader=active.remove
    )
    utilities = SimpleNamespace(send_to_device=lambda batch, device, non_blocking: device)
    monkeypatch.setitem(
        sys.modules, "accelerate.state", SimpleNamespace(GradientState=lambda: state)
    )
    monkeypatch.setitem(sys.modules, "accelerate.utils", utilities)
    batches = prepare(loader(make_dataset(), 3))
    seen = [(batch, len(active), batches.end_of_dataloader) for batch in batches]
    assert seen == [("cpu", 1, False), ("cpu", 1, True)]
    assert active == []
