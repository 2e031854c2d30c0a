"""One column of a batch: how the rows of each kind are counted, taken, joined and moved.

A column is a tensor, an array, a list, a pandas object or a TensorDict. Rows are always meant by
position. pandas and tensordict are never imported here: who has one of their objects has done that.
"""

from __future__ import annotations

import sys
from collections import UserDict
from collections.abc import Mapping, Sequence
from copy import copy, deepcopy
from functools import reduce
from typing import Any

import numpy as np
import torch

from runtime.base.imports import get_imported
from runtime.errors import MisuseError

Path = tuple[str, ...]
"""The name of a column, followed by the keys that lead to an entry of a TensorDict in it."""

_NOT_NUMBERS = "OSUT"
"""numpy's kinds of objects, bytes and text."""


def is_pandas(column: Any) -> bool:
    pandas = get_imported("pandas")
    return pandas is not None and isinstance(column, pandas.Series | pandas.DataFrame)


def is_tensordict(column: Any) -> bool:
    """Tell whether it is a TensorDict or a tensorclass."""
    tensordict = get_imported("tensordict")
    return tensordict is not None and bool(tensordict.is_tensor_collection(type(column)))


def split_into_columns(batch: Any) -> dict[str, Any]:
    """Return the columns of a mapping or a table. Text and objects of a TensorDict become lists."""
    if not is_tensordict(batch):
        return dict(batch)
    tensordict = sys.modules["tensordict"]
    if tensordict.is_tensorclass(batch):
        batch = batch.to_tensordict(retain_none=False)
    return {
        key: entry.tolist() if tensordict.is_non_tensor(entry) else entry
        for key, entry in batch.items()
    }


def count_rows(column: Any) -> int | None:
    """Return None for a single value, such as a number or a text."""
    if isinstance(column, list | tuple) or getattr(column, "ndim", 0) > 0:
        return len(column)
    return None


def take_rows(column: Any, rows: slice | list[int]) -> Any:
    if is_pandas(column):
        return column.iloc[rows]
    if isinstance(rows, slice) or hasattr(column, "ndim"):
        return column[rows]
    return [column[row] for row in rows]


def copy_objects(column: Any) -> Any:
    """Return the column with a copy of each Python object in it."""
    if isinstance(column, list):
        return [deepcopy(row) for row in column]
    if isinstance(column, np.ndarray) and column.dtype == object:
        return np.frompyfunc(deepcopy, 1, 1)(column)
    if is_pandas(column) and column.ndim == 1 and column.dtype == object:
        return column.map(deepcopy).astype(object)
    return column


def truncate(column: Any, dim: int, length: int, only_width: int | None = None) -> Any:
    """Cut a dimension to `length` if the column has it, and if it is `only_width` wide."""
    has_dim = getattr(column, "ndim", 0) > dim
    if is_tensordict(column) and not has_dim:
        return column.apply(lambda entry: truncate(entry, dim, length, only_width))
    if not has_dim or (is_pandas(column) and dim > 0):
        return column
    if only_width is not None and column.shape[dim] != only_width:
        return column
    if dim == 0:
        return take_rows(column, slice(length))
    return column[*[slice(None)] * dim, :length]


def move(value: Any, device: Any) -> Any:
    """Return `value` with all tensors in it on the device. What holds none is not copied."""
    if isinstance(value, int | float | str):  # lists of token ids are long
        return value
    if isinstance(value, torch.Tensor) or is_tensordict(value):
        return value.to(device)
    if isinstance(value, tuple):
        items = list(value)
        moved = move(items, device)
        if moved is items:
            return value
        return getattr(value, "_make", tuple)(moved)

    places: Any
    if isinstance(value, list):
        places = enumerate(value)
    elif isinstance(value, dict | UserDict):
        places = value.items()
    elif isinstance(value, np.ndarray) and value.dtype == object:
        places = np.ndenumerate(value)
    else:
        return value
    result: Any = value
    for place, item in places:
        moved = move(item, device)
        if moved is not item:
            if result is value:
                result = copy(value)
            result[place] = moved
    return result


class Joiner:
    """Joins the parts of columns, and notes which pad values it has looked for.

    `pad_values` are by column. For an entry of a TensorDict the key is its path, else its own name,
    else that of the column.
    """

    def __init__(self, pad_values: Mapping[Any, Any]) -> None:
        self._pad_values = pad_values
        self.known_keys: set[Any] = set()
        self.padded_with_zero: list[str] = []

    def join(self, path: Path, parts: Sequence[Any]) -> Any:
        """Return the rows of all parts. A single value, such as a number or a text, is one row."""
        self.known_keys.update([path, path[-1]])
        parts = [_as_rows(part) for part in parts]
        # A part without rows says nothing of the type: an idle worker may give [] for a tensor.
        parts = [part for part in parts if len(part)] or parts[:1]
        if all(map(is_tensordict, parts)):
            return self._join_tensordicts(path, parts)
        if all(map(is_pandas, parts)):
            return sys.modules["pandas"].concat(parts)
        if all(isinstance(part, np.ndarray) for part in parts):
            return self._join_arrays(path, parts)
        if all(isinstance(part, torch.Tensor) for part in parts):
            shape = _joined_shape(path, parts)
            dtype = reduce(torch.promote_types, (part.dtype for part in parts))
            pad = self._choose_pad(path, parts, dtype)
            return _fill(path, parts[0].new_full(shape, pad, dtype=dtype), parts)
        if any(map(_cannot_be_listed, parts)):
            raise _differs(path)
        return [row for part in parts for row in part]

    def _join_arrays(self, path: Path, parts: Sequence[Any]) -> Any:
        dtype = np.result_type(*parts)
        has_numbers = dtype.kind not in _NOT_NUMBERS
        if not has_numbers and _is_ragged(parts):
            key = self._find_pad_key(path)
            if key is None or len({part.ndim for part in parts}) > 1:
                # No value means "nothing" among objects, so each row keeps its own length.
                rows = [row for part in parts for row in part.tolist()]
                return np.fromiter(rows, dtype=object, count=len(rows))
            if dtype.kind in "SU":  # the pad value may be the longest text
                dtype = np.result_type(dtype, np.array(self._pad_values[key], dtype.kind))
        shape = _joined_shape(path, parts)
        pad = self._choose_pad(path, parts, dtype)
        return _fill(path, np.full(shape, pad, dtype), parts)

    def _join_tensordicts(self, path: Path, parts: Sequence[Any]) -> Any:
        tensordict = sys.modules["tensordict"]
        tables = [split_into_columns(part) for part in parts]
        require_same_columns(tables)
        joined = tensordict.TensorDict(
            batch_size=_joined_shape(path, parts), device=parts[0].device
        )
        for key in tables[0]:
            entry = self.join((*path, key), [table[key] for table in tables])
            if isinstance(entry, list):
                entry = tensordict.NonTensorStack(*entry)
            joined[key] = entry
        if tensordict.is_tensorclass(parts[0]):
            return type(parts[0]).from_tensordict(joined)
        return joined

    def _find_pad_key(self, path: Path) -> Any:
        keys = (path, path[-1], path[0])
        return next((key for key in keys if key in self._pad_values), None)

    def _choose_pad(self, path: Path, parts: Sequence[Any], dtype: Any) -> Any:
        if not _is_ragged(parts):
            return 0  # The parts overwrite all of it.
        key = self._find_pad_key(path)
        if key is None:
            self.padded_with_zero.append(_name(path))
            return 0
        pad = self._pad_values[key]
        if not _can_hold(dtype, pad):
            raise MisuseError(
                f"{_name(path)!r} is of {dtype}, which cannot hold the pad value {pad!r}: "
                "give it another pad value or another dtype"
            )
        return pad


def require_same_columns(batches: Sequence[Mapping[str, Any]]) -> None:
    for batch in batches:
        odd = batch.keys() ^ batches[0].keys()
        if odd:
            raise MisuseError(f"only some of the batches have {sorted(odd)}")


def _as_rows(part: Any) -> Any:
    if count_rows(part) is not None:
        return part
    if isinstance(part, torch.Tensor | np.ndarray):
        return part[None]
    return [part]


def _cannot_be_listed(part: Any) -> bool:
    """Tell whether the column would lose its meaning as a part of a list."""
    if is_pandas(part):
        return bool(part.ndim > 1)
    return isinstance(part, torch.Tensor | np.ndarray) or is_tensordict(part)


def _is_ragged(parts: Sequence[Any]) -> bool:
    return len({tuple(part.shape[1:]) for part in parts}) > 1


def _joined_shape(path: Path, parts: Sequence[Any]) -> list[int]:
    if len({part.ndim for part in parts}) > 1:
        raise _differs(path)
    widths = zip(*(part.shape[1:] for part in parts), strict=True)
    return [sum(map(len, parts)), *map(max, widths)]


def _find_whole_range(dtype: Any) -> tuple[int, int] | None:
    """Return the least and the greatest value of a dtype of whole numbers, else None."""
    if isinstance(dtype, torch.dtype):
        if dtype.is_floating_point or dtype.is_complex:
            return None
        limits: Any = None if dtype == torch.bool else torch.iinfo(dtype)
    elif dtype.kind in "biu":
        limits = None if dtype.kind == "b" else np.iinfo(dtype)
    else:
        return None
    return (0, 1) if limits is None else (limits.min, limits.max)


def _can_hold(dtype: Any, pad: Any) -> bool:
    """Tell whether a pad value keeps its meaning in a dtype. Rounding to a float does."""
    whole_range = _find_whole_range(dtype)
    if whole_range is None:
        return True
    least, greatest = whole_range
    return bool(least <= pad <= greatest and pad == int(pad))


def _fill(path: Path, joined: Any, parts: Sequence[Any]) -> Any:
    start = 0
    for part in parts:
        end = start + len(part)
        place = (slice(start, end), *map(slice, part.shape[1:]))
        joined[place] = part
        if _has_rounded(part, joined[place]):
            raise MisuseError(
                f"{_name(path)!r} is of {part.dtype} in one batch, and would be rounded when it "
                f"is joined as {joined.dtype}: give it one dtype in all batches"
            )
        start = end
    return joined


def _has_rounded(part: Any, stored: Any) -> bool:
    """Tell whether whole numbers have lost digits, as they may when they are joined with floats."""
    if part.dtype == stored.dtype or _find_whole_range(part.dtype) is None:
        return False
    if isinstance(part, torch.Tensor):
        return not torch.equal(stored.to(part), part)
    return stored.dtype.kind == "f" and not np.array_equal(stored.astype(part.dtype), part)


def _name(path: Path) -> str:
    return ".".join(map(str, path))


def _differs(path: Path) -> MisuseError:
    return MisuseError(
        f"{_name(path)!r} differs between the batches in its type or its number of dimensions"
    )
