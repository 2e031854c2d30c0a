"""Convert a `ShardedDataset` that an earlier release has pickled, as among hyper-parameters.

Pickles of version 0.1 name this module, so it keeps its name. They also name `_Progress` in
`dataset.py`, `Registered` in `registry.py`, and `Task`, `Ordered` and `Dynamic` in `cursors.py`. No
file of the dataset is opened until it is read, so its checkpoint also loads where they are missing.
"""

from __future__ import annotations

from argparse import Namespace
from dataclasses import replace
from typing import Any

from runtime.config import DatasetConfig
from runtime.datasets.cursors import Cursor, OrderedCursor, ReaderGroup
from runtime.datasets.file_source import FileSource
from runtime.datasets.leases import DynamicCursor
from runtime.datasets.policies.loops import Loop, LoopHistory


def _discard_reader(*_arguments: object) -> None:
    """Replace the reader object in a pickle of version 0.1. The cursor holds all of its state."""


Reader = _discard_reader


def convert_cursor(stored: Namespace) -> Cursor:
    """Return a cursor at the place of one whose attributes version 0.1 has stored."""
    # The stored scan has another form, so the files are scanned again at the first read.
    index = replace(stored.dataset.index, hows=[], firsts=[], blocks=[], stamps=[])
    name = stored.dataset.name
    if stored._facts["mode"] == "dynamic":
        return _convert_dynamic_cursor(stored, FileSource(name, index, mix=1))

    source = FileSource(name, index, stored._facts["mix"], DatasetConfig.prefetch_shards)
    group = ReaderGroup(stored.rank, stored.world, is_explicit=True)
    cursor = OrderedCursor(source, stored.epoch, group, stored._drop_last)
    cursor.begin = stored.begin
    cursor.mark = stored.mark
    cursor.size = stored.size
    cursor.in_step = stored.in_step
    cursor.resumed_epoch = stored.resumed
    return cursor


def _convert_dynamic_cursor(stored: Namespace, source: FileSource) -> DynamicCursor:
    """Return a cursor that cannot lease shards, since no pickle holds the link to a master."""
    cursor = DynamicCursor.__new__(DynamicCursor)
    Cursor.__init__(cursor, source, stored.epoch)
    cursor.rank = stored.rank
    vars(cursor).update(dataset=None, _alone=stored._alone, generation=None, leases={})
    return cursor


def convert_history(stored: Any, history: LoopHistory) -> None:
    """Fill a new history from that of version 0.35. For earlier versions, `stored` is None."""
    history.has_loader = getattr(stored, "has_loader", False)
    # Version 0.35 has kept a look or an evaluation as `_provisional`. Any other position is final.
    provisional = getattr(stored, "_provisional", None)
    last_loop = Loop(is_of_loader=False, has_gradients=False, start=history.trained)
    if provisional is None:
        last_loop.has_come_back = last_loop.has_save = True
    else:
        last_loop.has_come_back = provisional.has_come_back
        history.settle(provisional.before)
    history.owner = last_loop
