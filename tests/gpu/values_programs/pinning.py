"""Read batches with `pin_memory=True` in a process whose GPU is the last one."""

import os
import queue
import threading

import pytest
import torch
from torch.utils.data import DataLoader

from runtime import DataLoaderIter

GPU = torch.cuda.device_count() - 1
pinned = queue.SimpleQueue()


class Batch:
    def __init__(self, samples):
        [self.number] = samples
        if self.number == 6 and not os.path.exists("died"):
            open("died", "w").close()
            os._exit(1)

    def pin_memory(self):
        if self.number == 5:
            raise ValueError("cannot pin")
        on_main_thread = threading.current_thread() is threading.main_thread()
        pinned.put((self.number, on_main_thread, torch.cuda.current_device()))
        return torch.tensor([self.number]).pin_memory()


torch.cuda.set_device(GPU)
loader = DataLoader(range(7), collate_fn=Batch, pin_memory=True)
batches = iter(DataLoaderIter(loader, num_actors=2))
assert next(batches).is_pinned()
# The second batch is pinned although nobody has asked for it.
assert [pinned.get(timeout=60) for _ in range(2)] == [(0, False, GPU), (1, False, GPU)]
assert [next(batches).item() for _ in range(4)] == [1, 2, 3, 4]
with pytest.raises(ValueError, match="cannot pin"):
    next(batches)
assert [batch.item() for batch in batches] == [6]

# A loop that is left early does not disturb the next one.
loader = DataLoader(range(4), pin_memory=True, num_workers=2, persistent_workers=True)
again = DataLoaderIter(loader, num_actors=2)
next(iter(again))
assert [batch.item() for batch in again] == [0, 1, 2, 3]
print("passed")
