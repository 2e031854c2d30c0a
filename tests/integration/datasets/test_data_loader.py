"""`DataLoaderIter` in a worker: batches in order, made by other processes."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from tests.support.job import Job

PROGRAM = """
import multiprocessing, os, signal
import pytest, runtime
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info
from runtime import DataLoaderIter

multiprocessing.set_start_method("fork")  # Python 3.14's default would run this script again.

class Squares(Dataset):
    def __len__(self): return 10
    def __getitem__(self, n): return n * n, os.getpid()

class Count(IterableDataset):
    def __iter__(self): return iter(range(5))

iterator = DataLoaderIter(DataLoader(Squares(), batch_size=2), num_actors=3)
for epoch in range(2):
    numbers, makers = [], set()
    for values, pids in iterator:
        numbers += values.tolist()
        makers |= set(pids.tolist())
    print(len(iterator), numbers, len(makers), os.getpid() in makers)
print([int(n) for n in DataLoaderIter(DataLoader(Count(), batch_size=None))])

class Marked(Squares):
    def __getitem__(self, n):
        if n == 2:
            raise KeyError(n)
        return self.mark

def mark_dataset(worker):
    get_worker_info().dataset.mark = "marked"

batches = iter(runtime.data.loader(Marked(), 4, num_workers=2, worker_init_fn=mark_dataset))
with pytest.raises(KeyError):
    next(batches)
assert list(batches) == [["marked"] * 4, ["marked"] * 2]

stuck = runtime.data.loader([1], num_workers=1, timeout=0.1, collate_fn=lambda _: signal.pause())
with pytest.raises(RuntimeError, match="DataLoader timed out"):
    list(stuck)
"""


def test_batches_come_in_order_from_helper_processes(
    write: Callable[[str, str], Path], launch: Callable[..., Job]
) -> None:
    job = launch("--no-tag-output", write("load.py", PROGRAM))
    assert job.wait() == 0, job.describe()
    epoch = f"5 {[n * n for n in range(10)]} 3 False"
    assert job.out.splitlines() == [epoch, epoch, "[0, 1, 2, 3, 4]"]
    job.assert_nothing_left()
