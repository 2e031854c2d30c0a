"""Choose the shuffled samples that Linux is to fetch into the page cache before they are read.

One small read after the other waits for the storage each time. Requests that are made together
overlap, and those for neighbours merge. They are only hints: a wrong one changes no sample.
"""

from __future__ import annotations

import resource
from collections.abc import Sequence

import numpy as np

from runtime.datasets.order import WholeWindow, Window

_AHEAD_BYTES = 32 << 20
_MAX_AHEAD_SAMPLES = 32_768
_SAMPLES_BEFORE_PREDICTING = 128
"""By then a reader has loaded most parts of the window. Only those can take requests."""


class ReadAhead:
    """Follows the reads of one window, whose samples have about `sample_bytes` each."""

    def __init__(self, window: Window | WholeWindow, sample_bytes: int) -> None:
        self._window = window
        self._ahead_samples = min(_MAX_AHEAD_SAMPLES, _AHEAD_BYTES // max(1, sample_bytes))
        self._fetched_blocks = _count_fetched_blocks()
        self._read_samples = 0
        self._last_start = window.positions.stop
        self._predicted_until = window.positions.start

    def choose_numbers(self, positions: Sequence[int], numbers: list[int]) -> list[int]:
        """Note that `positions` are read next, and return the numbers of the samples to request.

        `numbers` are those of the positions that lie in the window. Nothing is requested for as
        long as the reads find all in the page cache.
        """
        stride = positions[0] - self._last_start
        self._last_start = positions[0]
        self._read_samples += len(numbers)

        fetched_before = self._fetched_blocks
        self._fetched_blocks = _count_fetched_blocks()
        if self._fetched_blocks == fetched_before:
            return []

        # Predict the next reads only for a regular pattern. A rank or its loader worker reads
        # ranges at equal distances, but a dataset that is part of a blend is not read that way.
        is_regular = isinstance(positions, range) and stride >= len(positions)
        is_due = positions[0] >= self._predicted_until
        if is_regular and is_due and self._read_samples > _SAMPLES_BEFORE_PREDICTING:
            return numbers + self._predict_numbers(positions[0] + stride, stride, len(positions))
        return numbers

    def _predict_numbers(self, start: int, stride: int, size: int) -> list[int]:
        """Return the samples of the next reads of `size` positions, the first one at `start`."""
        window = self._window
        reads = self._ahead_samples // size
        self._predicted_until = min(start + reads * stride, window.positions.stop)
        starts = np.arange(start, self._predicted_until, stride)
        positions = np.add.outer(starts, np.arange(size)).ravel()
        return window.find_numbers(positions[positions < window.positions.stop].tolist())


def _count_fetched_blocks() -> int:
    """Count the blocks that Linux has fetched from storage for this thread."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_inblock
