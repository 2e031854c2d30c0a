"""Find the values that a thinned curve must keep. Workers and agents both thin curves."""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite


def find_extremes(values: Sequence[float]) -> list[int]:
    """Return the indices of the lowest and highest finite value, and of the first other one."""
    if isfinite(sum(values)):  # This is the usual case, and needs no loop in Python.
        return [values.index(min(values)), values.index(max(values))]
    finite = [value for value in values if isfinite(value)]
    indices = [index for index, value in enumerate(values) if not isfinite(value)][:1]
    if finite:
        indices += [values.index(min(finite)), values.index(max(finite))]
    return indices
