"""Tell whether a loader of accelerate, Lightning or torch is reading a dataset.

They announce themselves in no way, and may read through a dataset of the user's, so only the call
stack shows them. It is looked at once for each loop, and in dynamic mode twice for each shard.
"""

from __future__ import annotations

import inspect
import sys
import traceback

from runtime.base import private_names
from runtime.datasets.cursors import Cursor
from runtime.errors import MisuseError

LOADER_MODULE = "accelerate.data_loader"
WRAPPED_FUNCTION_NAMES = ("prepare_data_loader", "skip_first_batches")
"""The functions of that module which `accelerating.py` wraps."""

_SHARDING_CLASS_NAME = "IterableDatasetShard"
_DISPATCHING_CLASS_NAME = "DataLoaderDispatcher"
_READ_AHEAD_CLASS_NAME = "DataLoaderShard"
_TORCH_FETCH_NAME = "_IterableDatasetFetcher.fetch"
_LIGHTNING_FETCH_NAME = "_PrefetchDataFetcher.__next__"


def refuse_second_sharding(cursor: Cursor) -> None:
    """Raise `MisuseError` if accelerate would lose samples by sharding this rank's share."""
    if "accelerate" not in sys.modules:
        return
    classes = _list_calling_classes()
    if cursor.mode == "dynamic":
        # In dynamic mode, samples are lost only if accelerate shards the loader. With its
        # `dispatch_batches` instead, rank 0 reads for all ranks and leases all shards.
        loses_samples = _SHARDING_CLASS_NAME in classes
    else:
        loses_samples = cursor.world > 1 and bool(
            classes & {_SHARDING_CLASS_NAME, _DISPATCHING_CLASS_NAME}
        )
    if loses_samples:
        raise MisuseError(
            f"accelerate would shard {cursor.source.name!r} a second time, and most samples would "
            "never be seen: prepare runtime.data.loader(dataset) instead. If your own "
            "IterableDataset wraps the dataset, write ShardedDataset(..., rank=0, world_size=1)"
        )


def is_called_by_accelerate() -> bool:
    """Return whether the caller runs for a loader of accelerate, which reads one batch ahead."""
    if "accelerate" not in sys.modules:
        return False
    return bool(_list_calling_classes() & {_DISPATCHING_CLASS_NAME, _READ_AHEAD_CLASS_NAME})


def is_accelerator_made() -> bool:
    """Return whether the program has made an `Accelerator`."""
    state = sys.modules.get("accelerate.state")
    return state is not None and bool(state.is_initialized())


def is_loader_holding_samples() -> bool:
    """Return whether the caller runs for a loader that has samples which its loop has not got."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        # `data` is the batch that torch's `DataLoader` is filling.
        if frame.f_code.co_qualname == _TORCH_FETCH_NAME and frame.f_locals.get("data"):
            return True
    return is_called_by_accelerate()


def is_lightning_holding_batch() -> bool:
    """Return whether the caller runs for Lightning, which has a batch that no step has got yet."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        # If a loader has no length, Lightning's fetcher fetches the next batch before it returns
        # the one in its local variable `batch`.
        if frame.f_code.co_qualname == _LIGHTNING_FETCH_NAME and "batch" in frame.f_locals:
            return True
    return False


def list_callers() -> list[str]:
    """Return the qualified names of the functions on this thread's stack."""
    return [frame.f_code.co_qualname for frame, _ in traceback.walk_stack(inspect.currentframe())]


def _list_calling_modules() -> list[str | None]:
    return [
        frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(inspect.currentframe())
    ]


def _list_calling_classes() -> set[str]:
    if LOADER_MODULE in _list_calling_modules():
        # Make sure that accelerate still has these names. If it had renamed them, a second sharding
        # would go unnoticed.
        private_names.require(
            "reading a ShardedDataset through a loader of accelerate",
            "accelerate",
            LOADER_MODULE,
            _SHARDING_CLASS_NAME,
            _DISPATCHING_CLASS_NAME,
            _READ_AHEAD_CLASS_NAME,
            *WRAPPED_FUNCTION_NAMES,
        )
    return {name.partition(".")[0] for name in list_callers()}
