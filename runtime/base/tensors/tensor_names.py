"""Name dtypes and weights as torch and peft do."""

from __future__ import annotations

import functools
from importlib import import_module
from typing import Any

PLAIN_FLOATS = frozenset({"float64", "float32", "float16", "bfloat16"})
"""The dtypes that need no scale, so that rounding converts each of them to any other."""

PEFT_PREFIX = "base_model.model."
"""What a model of peft puts in front of the names of its base model."""


@functools.cache
def name_dtype(dtype: Any) -> str:
    """Return the name of a dtype of torch or numpy, such as "bfloat16"."""
    return str(dtype).removeprefix("torch.")


def get_dtype(name: str) -> Any:
    """Return the dtype of torch that `name_dtype` calls `name`. Only this imports torch."""
    return getattr(import_module("torch"), name)
