"""Refuse a value that has more tensors and arrays than a message can carry, before encoding them.

Encoding millions of them takes a kilobyte and ten microseconds for each. Counting them takes a
small part of that, and is done only for a value that has turned out to have very many.
"""

from __future__ import annotations

import pickle
from contextlib import suppress
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from runtime.base.imports import get_imported
from runtime.wire.frames import LIMITS
from runtime.wire.value_format import INLINE_TENSOR_BYTES, PICKLE_PROTOCOL

COUNT_AFTER_BUFFERS = 100_000
"""An encoder that has made this many buffers of a value calls `check_array_count`."""

MAX_ARRAYS = LIMITS.record_buffers - 1
"""The most tensors and arrays with a buffer of their own. The pickle takes one more buffer."""


class TooManyArrays(Exception):
    """The value has more than `MAX_ARRAYS` tensors and arrays that need a buffer."""


class _ArrayCounter(pickle.Pickler):
    """Counts tensors and arrays. As a pickler, it walks containers in C, and each object once."""

    def __init__(self) -> None:
        super().__init__(SimpleNamespace(write=len), PICKLE_PROTOCOL)
        self._count = 0
        tensor_class = getattr(get_imported("torch"), "Tensor", None)
        array_class = getattr(get_imported("numpy"), "ndarray", None)
        self._counted_classes = (tensor_class, array_class)

    def reducer_override(self, value: Any) -> Any:
        """Stand in an empty dict for each object, so that none of the user's code runs twice."""
        if type(value) in self._counted_classes:
            self._count += value.nbytes >= INLINE_TENSOR_BYTES
            if self._count > MAX_ARRAYS:
                raise TooManyArrays
            return dict, ()
        if value is dict:
            return NotImplemented
        if isinstance(value, type | ModuleType | FunctionType):
            return dict, ()
        items = iter(value.items()) if isinstance(value, dict) else None
        return dict, (), getattr(value, "__dict__", None), None, items


def check_array_count(value: Any) -> None:
    """Raise `TooManyArrays` if `value` has too many. Those that it hides are refused when sent."""
    with suppress(RuntimeError):  # It is nested too deeply, or has a tensor without plain memory.
        _ArrayCounter().dump(value)
