"""Check that the saved values agree for tensors and arrays that share memory now.

Tied weights that were saved tied are one saved tensor. If they were saved apart, one memory
would have to hold two values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from runtime.base.tensors.memory_layouts import MemoryLayout


def find_conflict(views: Sequence[MemoryLayout], contents: Sequence[Any]) -> tuple[int, int] | None:
    """Return the positions of two views that would overwrite each other's values, if any.

    `contents` has the bytes for each view, row by row. The writes are simulated in spare memory.
    """
    spans = [view.compute_span() for view in views]
    base = min(span.start for span in spans)
    spare = np.empty(max(span.stop for span in spans) - base, np.uint8)

    places = []
    values = []
    for view, content in zip(views, contents, strict=True):
        shape = (*view.shape, view.itemsize)
        places.append(np.ndarray(shape, np.uint8, spare, view.address - base, (*view.strides, 1)))
        values.append(np.frombuffer(content, np.uint8).reshape(shape))
        places[-1][...] = values[-1]

    for first in range(len(views)):
        if np.array_equal(places[first], values[first]):
            continue
        # Find the view that has overwritten this one.
        for second in range(first + 1, len(views)):
            places[first][...] = values[first]
            places[second][...] = values[second]
            if not np.array_equal(places[first], values[first]):
                return first, second
    return None
