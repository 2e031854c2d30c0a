"""Queues, and the public names of `loader` and `blend`, which import torch at their first use."""

from importlib import import_module
from typing import Any

_MODULE_OF = {"blend": "runtime.datasets.blend", "loader": "runtime.datasets.public"}


def __getattr__(name: str) -> Any:
    if name not in _MODULE_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULE_OF[name]), name)
