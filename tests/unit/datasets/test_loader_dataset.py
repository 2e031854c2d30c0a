"""The loader gives the answers that scripts get from torch's `DataLoader`."""

import copy
import pickle

import pytest
from torch.utils.data import DataLoader, DistributedSampler

import runtime


class Numbers:
    def __init__(self, broken=()):
        self.broken = broken
        self.offset = 0

    def __len__(self):
        return 7

    def __getitem__(self, number):
        if number in self.broken:
            raise OSError(f"cannot read {number}")
        return number + self.offset

    def set_epoch(self, epoch, stride=100):
        self.offset = stride * epoch

    def filter(self):
        return "the dataset's own"


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("size", [{"batch_size": 2}, {"global_batch_size": 4}])
def test_it_describes_itself_as_a_dataloader_does(size, drop_last):
    def describe(loader):
        dataset = loader.dataset
        sizes = len(dataset), len(loader.sampler), loader.batch_size
        return sizes, loader.drop_last, dataset[3], dataset.offset, dataset.filter()

    sampler = DistributedSampler(Numbers(), num_replicas=2, rank=1)
    plain = DataLoader(Numbers(), 2, sampler=sampler, drop_last=drop_last)
    ours = runtime.data.loader(Numbers(), rank=1, world_size=2, drop_last=drop_last, **size)
    for loader in (ours, copy.deepcopy(ours), pickle.loads(pickle.dumps(ours))):
        assert describe(loader) == describe(plain)
        assert not hasattr(loader.dataset, "classes")


def test_changes_reach_the_users_dataset():
    loader = runtime.data.loader(Numbers(), 7, collate_fn=min)
    loader.dataset.set_epoch(3)
    assert (loader.state_dict()["epoch"], list(loader)) == (3, [300])
    loader.dataset.offset = 5
    assert list(loader) == [5]
    loader.dataset.set_epoch(6, stride=10)
    assert list(loader) == [60]


def test_it_prints_the_users_dataset():
    assert str(runtime.data.loader(range(4), 2).dataset) == "range(0, 4)"


def test_a_wrapper_that_copies_its_fields_gets_its_settings():
    fields = vars(runtime.data.loader(Numbers(), 2, drop_last=True))
    assert (fields["batch_size"], fields["drop_last"]) == (2, True)


def test_a_blend_has_a_length_and_a_filtered_dataset_has_none():
    blend = runtime.data.blend([range(4), range(4)], weights=[1, 1])
    assert len(runtime.data.loader(blend, 2).dataset) == 8
    odd = runtime.data.loader(range(4), 2).dataset.filter(lambda number: number % 2)
    assert not hasattr(odd, "__len__")
    assert list(odd) == [1, 3]


@pytest.mark.parametrize("make_loader", [DataLoader, runtime.data.loader])
def test_an_iterator_goes_on_after_a_failed_batch(make_loader):
    batches = iter(make_loader(Numbers(broken=(0, 4, 6)), 2, collate_fn=list))
    outcomes = []
    for _ in range(5):
        try:
            outcomes.append(next(batches, "end"))
        except OSError:
            outcomes.append("error")
    assert outcomes == ["error", [2, 3], "error", "error", "end"]


def test_a_failed_batch_is_not_consumed_for_a_checkpoint_or_a_new_loop():
    dataset = Numbers(broken=(2,))
    loader = runtime.data.loader(dataset, 2, collate_fn=min)
    batches = iter(loader)
    with pytest.raises(OSError, match="cannot read 2"):
        list(batches)
    position = loader.state_dict()
    dataset.broken = ()
    assert list(loader) == [2, 4, 6]
    loader.load_state_dict(position)
    assert list(batches) == [2, 4, 6]
