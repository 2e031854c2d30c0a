"""Refuse saved values that the dtype of their target tensor or array cannot hold."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from runtime.base.tensors.tensor_names import name_dtype
from runtime.checkpoint.format.index import MisfitError, Path, format_path


class _ValueRange(NamedTuple):
    """The range and the precision of the values that a dtype can hold."""

    lowest: float
    highest: float
    step: float
    """The distance from 1 to the next float, or 0 for a dtype of whole numbers."""
    is_complex: bool = False


class Conversion:
    """The conversion of a saved tensor or array to the dtype of its target.

    Both dtypes are torch's, or both numpy's.
    """

    def __init__(self, saved: Any, target: Any, path: Path) -> None:
        self._saved_range = _find_value_range(saved)
        self._target_range = _find_value_range(target)
        self._description = (
            f"{format_path(path)} was saved as {name_dtype(saved)}, "
            f"but is {name_dtype(target)} here"
        )

    @property
    def needs_check(self) -> bool:
        """Return whether the saved dtype has values that the target dtype cannot represent."""
        saved = self._saved_range
        target = self._target_range
        if saved.is_complex and not target.is_complex:
            return True
        if saved.step and target.step:
            # Between floats, check only if the target's range is much smaller. The largest bfloat16
            # is a little below the largest float32, but that is only a matter of rounding.
            return target.highest < saved.highest / 2
        if target.step:
            return saved.highest > 2 / target.step
        return bool(saved.step) or saved.lowest < target.lowest or saved.highest > target.highest

    def check(self, _into: Any, values: Any) -> None:
        """Raise `MisfitError` if the target dtype cannot represent one of the saved `values`."""
        numbers = _as_array(values)
        lost = self._mask_unrepresentable_values(numbers.real)
        if self._saved_range.is_complex and self._target_range.is_complex:
            lost |= self._mask_unrepresentable_values(numbers.imag)
        elif self._saved_range.is_complex:
            lost |= numbers.imag != 0
        if lost.any():
            raise MisfitError(
                f"{self._description}, which cannot hold its value {numbers[lost][0]:g}: "
                "give it the saved dtype"
            )

    def _mask_unrepresentable_values(self, numbers: Any) -> Any:
        """Return a mask of the real `numbers` that the target dtype cannot hold."""
        target = self._target_range
        if numbers.dtype.kind == "f":
            numbers = numbers.astype(np.float64)
            if target.step:
                return np.isfinite(numbers) & (np.abs(numbers) > target.highest)
            is_whole = numbers == np.floor(numbers)
            return ~(is_whole & (numbers >= target.lowest) & (numbers < target.highest + 1))

        if not target.step:
            return (numbers < target.lowest) | (numbers > target.highest)
        # An integer such as a count or a seed must stay exact in the float. It does if, without its
        # trailing zero bits, it fits into the float's mantissa.
        magnitude = np.abs(numbers.astype(np.float64))
        lowest_bit = np.abs((numbers & (~numbers + 1)).astype(np.float64))
        return (magnitude > target.highest) | (magnitude > lowest_bit * (2 / target.step - 1))


def _find_value_range(dtype: Any) -> _ValueRange:
    """Return the range of a dtype of torch or numpy."""
    if name_dtype(dtype) == "bool":
        return _ValueRange(0, 1, 0)
    library: Any = np
    if isinstance(dtype, np.dtype):
        is_complex = dtype.kind == "c"
        is_float = dtype.kind == "f"
    else:
        import torch

        library = torch
        is_complex = dtype.is_complex
        is_float = dtype.is_floating_point
    if is_float or is_complex:
        info = library.finfo(dtype)
        return _ValueRange(float(info.min), float(info.max), float(info.eps), is_complex)
    info = library.iinfo(dtype)
    return _ValueRange(info.min, info.max, 0)


def _as_array(values: Any) -> Any:
    if isinstance(values, np.ndarray):
        return values
    if values.is_floating_point():
        values = values.double()  # numpy has no bfloat16 and no float8
    return values.numpy()
