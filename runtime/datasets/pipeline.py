"""Convert a `ShardedDataset` that version 0.1 has pickled, such as one among hyper-parameters.

Those pickles name this module, so it keeps its name. They also name `_Progress` in `dataset.py`,
`Registered` in `registry.py`, and `Task`, `Ordered` and `Dynamic` in `cursors.py`. No file of the
dataset is opened until it is read, so the checkpoint around it also loads where they are missing.
"""

from __future__ import annotations

from argparse import Namespace
from dataclasses import replace

from runtime.config import DatasetConfig
from runtime.datasets.cursors import Cursor, OrderedCursor, ReaderGroup
from runtime.datasets.file_source import FileSource
from runtime.datasets.leases import DynamicCursor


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
