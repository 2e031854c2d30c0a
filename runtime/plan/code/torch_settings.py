"""Carry the settings of torch that a script has changed to the workers that run its code.

A worker that imports a module runs its top level, with lines like `torch.set_default_dtype(...)`.
Code that is sent by value would compute differently without them. Seeds stay behind, since workers
must not all draw the same numbers. So do grad mode and the default device, which are per thread.
"""

from __future__ import annotations

from contextlib import suppress
from operator import attrgetter
from typing import Any

from runtime.base.imports import get_imported

_DEFAULT_BY_FUNCTION = {
    ("get_default_dtype", "set_default_dtype"): "torch.float32",
    ("get_float32_matmul_precision", "set_float32_matmul_precision"): "highest",
    ("get_deterministic_debug_mode", "set_deterministic_debug_mode"): "0",
}
"""The getters and setters in `torch`, with their defaults as text."""
_DEFAULT_BY_FLAG = {
    "backends.cuda.matmul.allow_bf16_reduced_precision_reduction": True,
    "backends.cuda.matmul.allow_fp16_reduced_precision_reduction": True,
    "backends.cudnn.allow_tf32": True,
    "backends.cudnn.benchmark": False,
    "backends.cudnn.deterministic": False,
    "backends.fp32_precision": "none",
    "backends.cuda.matmul.fp32_precision": "none",
}


def find_changed() -> dict[str, Any]:
    """Return the settings that differ from torch's defaults, each under its setter or flag."""
    torch = get_imported("torch")
    if torch is None:
        return {}
    changed = {}
    # Skip the settings that cannot be read. Older versions of torch lack `fp32_precision`, and once
    # that is set, the older getters may raise `RuntimeError`.
    for (getter, setter), default_text in _DEFAULT_BY_FUNCTION.items():
        with suppress(RuntimeError):
            value = getattr(torch, getter)()
            if str(value) != default_text:
                changed[setter] = value
    for flag, default in _DEFAULT_BY_FLAG.items():
        with suppress(AttributeError, RuntimeError):
            value = attrgetter(flag)(torch)
            if value != default:
                changed[flag] = value
    return changed


def apply_and_return[T](settings: dict[str, Any], code: T) -> T:
    """Apply what `find_changed` has returned. This runs in the worker, when `code` is unpickled."""
    import torch

    for name, value in settings.items():
        if name in _DEFAULT_BY_FLAG:
            owner, _, flag = name.rpartition(".")
            setattr(attrgetter(owner)(torch), flag, value)
        else:
            getattr(torch, name)(value)
    return code
