"""Provide `DataLoaderIter`, which makes the batches of a `DataLoader` in helper processes."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any

from runtime.base.checks import check_int
from runtime.base.private_names import Feature
from runtime.errors import MisuseError

if TYPE_CHECKING:
    from torch.utils.data import DataLoader


_HELPERS = Feature(
    "loading batches in the runtime's worker processes",
    "torch",
    "torch's own workers load them and are not replaced if they die, and patch_dataloader() "
    "changes nothing",
)


class DataLoaderIter[T]:
    """Prefetches the batches of `dataloader` in order.

    Each loop over a `DataLoaderIter` starts at the first batch. `num_actors` processes read and
    collate, each up to `prefetch` batches ahead. A process that dies is replaced without losing a
    batch. An `IterableDataset` gets as many processes as `dataloader` has workers, and at least
    one, since it may not shard itself.
    """

    def __init__(self, dataloader: DataLoader[T], num_actors: int = 4, prefetch: int = 2) -> None:
        from torch.utils.data import DataLoader, IterableDataset

        if not isinstance(dataloader, DataLoader):
            raise MisuseError(f"DataLoaderIter takes a DataLoader, not {type(dataloader).__name__}")
        processes = check_int("num_actors", num_actors, 1)
        prefetch = check_int("prefetch", prefetch, 1)

        loader = copy(dataloader)
        is_stream = isinstance(loader.dataset, IterableDataset)
        loader.num_workers = max(1, loader.num_workers) if is_stream else processes
        loader.prefetch_factor = prefetch
        has_known_iterator = _HELPERS.finds(loader, "_iterator")
        if has_known_iterator:
            loader._iterator = None  # Leave any persistent workers to the original loader.
        if has_known_iterator and _can_use_helpers() and not _makes_own_iterator(loader):
            start = partial(_start_helpers, weakref.proxy(loader), processes, prefetch)
            vars(loader)["_get_iterator"] = start
        self._loader = loader

    def __iter__(self) -> Iterator[T]:
        return iter(self._loader)

    def __len__(self) -> int:
        return len(self._loader)


def patch_dataloader(num_actors: int = 4, prefetch: int = 2) -> Callable[[], None]:
    """Make every `DataLoader` of this process replace its dead workers, as `DataLoaderIter` does.

    A patched `DataLoader` that sets `num_workers` keeps that number. `patch_dataloader` returns a
    function that undoes the patch.
    """
    from multiprocessing import current_process

    from torch.utils.data import DataLoader

    processes = check_int("num_actors", num_actors, 1)
    prefetch = check_int("prefetch", prefetch, 1)
    if not _can_use_helpers():
        return lambda: None
    before = DataLoader._get_iterator

    def make_iterator(loader: Any) -> Any:
        # A daemon process, such as a helper, cannot start child processes.
        if current_process().daemon:
            return before(loader)
        count = loader.num_workers or processes
        return _start_helpers(loader, count, loader.prefetch_factor or prefetch)

    patch = partial(setattr, DataLoader, "_get_iterator")
    patch(make_iterator)
    return partial(patch, before)


def is_dataloader_patched() -> bool:
    """Return whether `patch_dataloader`, or another library, makes the iterators of all loaders."""
    from torch.utils.data import DataLoader

    make_iterator = getattr(DataLoader, "_get_iterator", None)
    return make_iterator is not None and make_iterator.__module__ != DataLoader.__module__


def _can_use_helpers() -> bool:
    """Return whether torch has the private names that this module and `helpers.py` use."""
    from torch.utils.data import DataLoader

    finds = _HELPERS.finds
    return (
        finds(DataLoader, "_get_iterator", "_index_sampler", "_auto_collation")
        and finds("torch.utils.data.dataloader", "_BaseDataLoaderIter._reset")
        and finds("torch.utils.data._utils.worker", "_worker_info", "WorkerInfo")
        and finds("torch.utils.data._utils.pin_memory", "pin_memory")
        and finds("torch._utils", "ExceptionWrapper.reraise")
    )


def _makes_own_iterator(loader: Any) -> bool:
    """Return whether the loader is of a subclass that makes its own iterator, which it keeps."""
    return type(loader)._get_iterator.__module__ not in ("torch.utils.data.dataloader", __name__)


def _start_helpers(loader: Any, processes: int, prefetch: int) -> Any:
    from runtime.datasets.prefetch.helpers import Helpers

    return Helpers(loader, processes, prefetch)
