"""Queues. `runtime.data.loader` is the public name of `datasets.loading.loader`, which imports torch."""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    if name != "loader":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("runtime.datasets.public").loader
