"""Stand for SGLang's memory saver, which needs a GPU.

As on a GPU, a pause discards all memory that was allocated in the regions of a tag, whoever holds
it. Only a region with `enable_cpu_backup` gets its values back.
"""

import gc
import weakref
from collections import defaultdict
from contextlib import contextmanager, nullcontext

import torch

DISCARDED_BYTE = 255
"""It makes NaN of each float, and -1 of each integer."""


def find_storages():
    """Return the memory of all tensors of this process."""
    tensors = [value for value in gc.get_objects() if issubclass(type(value), torch.Tensor)]
    return {tensor.untyped_storage() for tensor in tensors if tensor.device.type == "cpu"}


class MemorySaver:
    enabled = True

    def __init__(self):
        # For each tag, this says whether each of its storages has a backup.
        self.storages_by_tag = defaultdict(weakref.WeakKeyDictionary)
        self.backups_by_tag = defaultdict(list)

    @contextmanager
    def region(self, tag, enable_cpu_backup=False):
        older = find_storages()
        yield
        for storage in find_storages() - older:
            self.storages_by_tag[tag][storage] = enable_cpu_backup

    def pause(self, tag):
        for storage, has_backup in self.storages_by_tag[tag].items():
            if has_backup:
                self.backups_by_tag[tag].append((storage, storage.clone()))
            storage.fill_(DISCARDED_BYTE)

    def resume(self, tag):
        for storage, backup in self.backups_by_tag.pop(tag, []):
            storage.copy_(backup)


torch_memory_saver = MemorySaver()
configure_subprocess = nullcontext
