"""The parts of preparing a loader for accelerate that need no accelerate.

The rest is in `tests/integration/datasets/loader_programs/with_accelerate.py`.
"""

from torch.utils.data import DataLoader

from runtime import ShardedDataset
from runtime.datasets import prepared
from runtime.datasets.cursors import ReaderGroup

ALL = list(range(10))


def test_a_dataset_that_names_no_ranks_is_shared_among_those_of_accelerate():
    shares = []
    for rank in range(2):
        dataset = ShardedDataset(ALL)
        batches = prepared._convert_loader(DataLoader(dataset, 2), split_batches=False)
        prepared._adopt_accelerate_group(dataset, ReaderGroup(rank, 2))
        assert (batches.total_batch_size, batches.total_dataset_length) == (4, 10)
        shares.append(list(dataset))
    assert list(map(len, shares)) == [5, 5]
    assert sorted(shares[0] + shares[1]) == ALL


def test_the_samples_of_an_evaluation_are_mapped_and_can_be_looked_up_by_position():
    dataset = ShardedDataset(ALL, rank=1, world_size=2).map(str)
    samples = prepared._make_evaluation_loader(DataLoader(dataset, 2)).dataset
    assert [samples[position] for position in range(len(samples))] == list("0123456789")
