"""Name dtypes and weights as torch and peft do."""

from __future__ import annotations

import functools
from importlib import import_module
from typing import Any

PLAIN_FLOATS = frozenset({"float64", "float32", "float16", "bfloat16"})
"""The dtypes that need no scale, so that rounding converts each of them to any other."""

PEFT_PREFIX = "base_model.model."
"""What a model of peft puts in front of the names of its base model."""
DDP_PREFIX = "module."

_WRAPPER_MODULE_NAMES = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
"""The words that torch.compile, activation checkpointing and FSDP add to the names of weights."""


@functools.cache
def name_dtype(dtype: Any) -> str:
    """Return the name of a dtype of torch or numpy, such as "bfloat16"."""
    return str(dtype).removeprefix("torch.")


def get_dtype(name: str) -> Any:
    """Return the dtype of torch that `name_dtype` calls `name`. Only this imports torch."""
    return getattr(import_module("torch"), name)


def strip_wrapper_names(name: str) -> str:
    """Remove from the name of a weight what the wrappers of modules have added, except DDP."""
    *modules, last = name.split(".")
    unwrapped_modules = [word for word in modules if word not in _WRAPPER_MODULE_NAMES]
    return ".".join([*unwrapped_modules, last])
