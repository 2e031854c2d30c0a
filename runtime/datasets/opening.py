"""Makes a `Source` of what a user names as a dataset."""

from __future__ import annotations

import os
from typing import Any

from runtime import config
from runtime.datasets.file_source import FileSource
from runtime.datasets.map_source import MapSource
from runtime.datasets.registry import DatasetRegistry, Registered, look_up
from runtime.datasets.source import Source
from runtime.errors import MisuseError
from runtime.given import whole


def open_source(
    dataset: Any,
    *,
    seed: int | None = None,
    mix: int = 16,
    registry: DatasetRegistry | None = None,
) -> Source:
    """Return the source for the id of a registered dataset, or for a map-style dataset.

    `seed` shuffles a map-style dataset; registered files have theirs from `register`.
    A `Source` is returned as it is.
    """
    if isinstance(dataset, Source):
        return dataset
    if isinstance(dataset, str):
        return open_files(look_up(dataset, registry), mix)
    if isinstance(dataset, os.PathLike):
        raise MisuseError(f"{dataset} is a path: register() the files, and give their id")
    return MapSource(dataset, seed)


def open_files(dataset: Registered, mix: int) -> FileSource:
    """Return the source that reads registered files in ordered mode."""
    is_shuffled = dataset.index.seed is not None
    shards_together = whole("mix", mix, 1) if is_shuffled else 1
    ahead = config.read_config().dataset.prefetch_shards
    return FileSource(dataset.name, dataset.index, shards_together, ahead)
