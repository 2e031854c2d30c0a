"""Provide `DataLoaderIter`, which makes the batches of a `DataLoader` in helper processes."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from runtime.base.checks import check_int
from runtime.errors import MisuseError

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

T = TypeVar("T")


class DataLoaderIter(Generic[T]):
    """Gives the batches of `dataloader` in their order, each loop from the beginning.

    `num_actors` processes read its dataset and collate, each up to `prefetch` batches ahead;
    `dataloader` itself stays as it is. A process that dies is replaced, and no batch is lost.
    An `IterableDataset` is read by as many as `dataloader` has workers, and at least by one: it
    may not know how to share its samples out, and each process would give all of them.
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
        loader._iterator = None  # persistent workers stay with the original
        # A subclass that makes its own iterator keeps it.
        if type(loader)._get_iterator.__module__ in ("torch.utils.data.dataloader", __name__):
            start = partial(_start_helpers, weakref.proxy(loader), processes, prefetch)
            vars(loader)["_get_iterator"] = start
        self._loader = loader

    def __iter__(self) -> Iterator[T]:
        return iter(self._loader)

    def __len__(self) -> int:
        return len(self._loader)


def patch_dataloader(num_actors: int = 4, prefetch: int = 2) -> Callable[[], None]:
    """Make every `DataLoader` of this process work as a `DataLoaderIter`.

    One that has `num_workers` keeps that number. Returns a function that undoes the change.
    """
    from multiprocessing import current_process

    from torch.utils.data import DataLoader

    before = DataLoader._get_iterator
    processes = check_int("num_actors", num_actors, 1)
    prefetch = check_int("prefetch", prefetch, 1)

    def make_iterator(loader: Any) -> Any:
        if current_process().daemon:  # a helper can have none
            return before(loader)
        count = loader.num_workers or processes
        return _start_helpers(loader, count, loader.prefetch_factor or prefetch)

    patch = partial(setattr, DataLoader, "_get_iterator")
    patch(make_iterator)
    return partial(patch, before)


def is_dataloader_patched() -> bool:
    """Return whether `patch_dataloader`, or another library, makes the iterators of all loaders."""
    from torch.utils.data import DataLoader

    return DataLoader._get_iterator.__module__ != DataLoader.__module__


def _start_helpers(loader: Any, processes: int, prefetch: int) -> Any:
    from runtime.datasets.helpers import Helpers

    return Helpers(loader, processes, prefetch)
