"""The order of registered files is that of version 0.1, which gave the values in this file."""

import hashlib
import pickle

import pytest

from runtime import DatasetRegistry, MisuseError, ShardedDataset
from runtime.datasets.opening import open_source

# fmt: off
RELEASED_ORDERS = {
    (4, 2, 1, 0): [
        11, 16, 17, 10, 19, 8, 18, 9, 6, 7, 0, 3, 5, 2, 4, 1, 22, 14, 13, 12, 20, 15, 21,
    ],
    (4, 2, 1, 1): [
        15, 13, 12, 1, 14, 3, 2, 0, 8, 20, 10, 11, 21, 22, 9, 16, 18, 5, 6, 7, 4, 19, 17,
    ],
    (5, 16, 0, 3): [
        5, 7, 1, 9, 4, 13, 12, 20, 14, 10, 11, 18, 17, 3, 2, 16, 6, 8, 19, 22, 0, 21, 15,
    ],
    (3, 1, 7, 0): [
        21, 22, 7, 6, 8, 10, 9, 11, 16, 17, 15, 12, 13, 14, 2, 0, 1, 19, 20, 18, 4, 3, 5,
    ],
}
# fmt: on
RELEASED_STATE = {
    "format": 1,
    "mode": "ordered",
    "samples": 23,
    "files": "3cb2ce5da359a576",
    "shard_size": 3,
    "seed": 7,
    "mix": 1,
    "epoch": 1,
    "position": 5,
    "own": [],
}
RELEASED_REST = [14, 13, 12, 3, 4, 5, 20, 18, 19, 2, 0, 1, 6, 8, 7, 16, 15, 17]


def write_numbers(folder, **files):
    for name, numbers in files.items():
        (folder / f"{name}.jsonl").write_text("".join(f"{number}\n" for number in numbers))


@pytest.fixture
def folder(tmp_path):
    write_numbers(tmp_path, a=range(10), b=[], c=range(10, 23))
    return tmp_path


@pytest.mark.parametrize(("shard_size", "mix", "seed", "epoch"), RELEASED_ORDERS)
def test_the_order_is_the_released_one(folder, shard_size, mix, seed, epoch):
    DatasetRegistry().register("d", folder, "jsonl", shard_size=shard_size, shuffle=True, seed=seed)
    expected = RELEASED_ORDERS[shard_size, mix, seed, epoch]
    assert list(ShardedDataset("d", epoch, mix=mix)) == expected

    source = open_source("d", mix=mix)
    positions = [22, 0, 9, 9, 1, 17]
    for reader in (source, pickle.loads(pickle.dumps(source))):
        assert reader.read(epoch, positions) == [expected[position] for position in positions]


def test_the_order_with_the_default_sizes_is_the_released_one(tmp_path):
    write_numbers(tmp_path, a=range(175_001))
    DatasetRegistry().register("d", tmp_path, "jsonl", shuffle=True, seed=42)
    samples = list(ShardedDataset("d", 2, mix=16, batch_size=512, rank=3, world_size=64))
    assert hashlib.sha256(str(samples).encode()).hexdigest()[:16] == "6cab8ed86d72c6a7"


def test_a_released_position_goes_on(folder):
    DatasetRegistry().register("d", folder, "jsonl", shard_size=3, shuffle=True, seed=7)
    dataset = ShardedDataset("d", mix=1)
    dataset.load_state_dict(RELEASED_STATE)
    assert list(dataset) == RELEASED_REST


def test_swapped_or_edited_middle_files_void_a_position(tmp_path):
    def open_anew(name):
        DatasetRegistry().register(name, tmp_path, "jsonl")
        return ShardedDataset(name)

    write_numbers(tmp_path, a=[1], b=[2], c=[3], d=[4])
    state = open_anew("first").state_dict()

    write_numbers(tmp_path, b=[3], c=[2])
    with pytest.raises(MisuseError, match="the same files in another order"):
        open_anew("swapped").load_state_dict(state)

    write_numbers(tmp_path, b=[2], c=[9])
    with pytest.raises(MisuseError, match="a file that was edited"):
        open_anew("edited").load_state_dict(state)
