"""Keeps accelerate from sharding a dataset that is sharded already.

accelerate builds a new loader from the attributes of the one that it is given, and has no hook by
which a dataset could object. So its two functions that do this are wrapped, and `prepared.py`
takes over for our datasets. What gets past them is refused. Nothing here imports accelerate
unless the program has.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import cache, partial, update_wrapper
from types import ModuleType
from typing import Any

from runtime.datasets.cursors import Cursor
from runtime.errors import MisuseError

_SHARDING = "IterableDatasetShard"
_DISPATCHING = "DataLoaderDispatcher"
_READING_AHEAD = "DataLoaderShard"


def wrap_accelerate() -> None:
    """Wrap `prepare_data_loader` and `skip_first_batches`, if the program has imported them."""
    if hasattr(sys.modules.get("accelerate.data_loader"), "skip_first_batches"):
        _wrap_once()


@cache
def _wrap_once() -> None:
    from runtime.datasets import prepared

    _wrap_everywhere("prepare_data_loader", prepared.prepare)
    _wrap_everywhere("skip_first_batches", prepared.skip)


def _wrap_everywhere(name: str, replacement: Callable[..., Any]) -> None:
    """Wrap a function in accelerate, and in each module that has imported it by name."""
    original = getattr(sys.modules["accelerate.data_loader"], name)
    wrapper = update_wrapper(partial(replacement, original), original)
    for module in list(sys.modules.values()):
        # Asking for the attribute itself would make lazy modules import their parts.
        if issubclass(type(module), ModuleType):
            names = object.__getattribute__(module, "__dict__")
            if names.get(name) is original:
                names[name] = wrapper


def refuse_second_sharding(cursor: Cursor) -> None:
    """Refuse a caller that would keep only a part of what is this rank's part already."""
    if "accelerate" not in sys.modules:
        return
    classes = _list_calling_classes()
    if cursor.mode == "dynamic":
        # If rank 0 reads for all, it leases all shards, and none is lost.
        loses_samples = _SHARDING in classes
    else:
        loses_samples = cursor.world > 1 and bool(classes & {_SHARDING, _DISPATCHING})
    if loses_samples:
        raise MisuseError(
            f"accelerate would shard {cursor.source.name!r} a second time, and most samples would "
            "never be seen. Import accelerate before you make the dataset, and prepare "
            "runtime.data.loader(dataset). For an IterableDataset of your own around it, leave the "
            "sharding to accelerate: ShardedDataset(..., rank=0, world_size=1)"
        )


def is_called_by_accelerate() -> bool:
    """Tell whether the caller runs for one of accelerate's loaders, which read one batch ahead."""
    if "accelerate" not in sys.modules:
        return False
    return bool(_list_calling_classes() & {_DISPATCHING, _READING_AHEAD})


def list_callers() -> list[str]:
    """Return the qualified names of the functions on this thread's stack."""
    names = []
    frame = inspect.currentframe()
    while frame is not None:
        names.append(frame.f_code.co_qualname)
        frame = frame.f_back
    return names


def _list_calling_classes() -> set[str]:
    return {name.partition(".")[0] for name in list_callers()}
