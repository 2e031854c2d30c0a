"""What a program gives a job that workers cannot import: its own functions and classes, and its config."""

from __future__ import annotations

import io
import os
import re
import sys
from collections.abc import Callable
from typing import Any

from runtime.job import Entry
from runtime.plan.by_value import Pickler
from runtime.plan.code import modules

_LARGEST_MIB = 64


def make_entry(given: Callable[..., Any]) -> Entry:
    """By name where workers can import it, else by value. Raises as `pickle_for_workers`."""
    module = getattr(given, "__module__", None) or "__main__"
    target = f"{module}:{getattr(given, '__qualname__', type(given).__name__)}"
    if modules.is_importable(given):
        return Entry("object", target)
    return Entry("object", target, code=pickle_for_workers(given))


def pickle_for_workers(value: Any) -> bytes:
    """`value` with the code that it needs. Raises `ValueError` saying why it cannot be sent."""
    stream = io.BytesIO()
    try:
        Pickler(stream, protocol=5).dump(value)
    except Exception as error:
        hint = "make files, locks and connections inside the role (an operator: in open()), not in a global that it uses"
        raise ValueError(f"cannot be sent to the workers ({error}); {hint}") from error
    if stream.tell() > _LARGEST_MIB << 20:
        raise ValueError(
            f"has {stream.tell() >> 20} MiB with the globals that it uses, at most {_LARGEST_MIB}; "
            "load models and data inside the role, or pass them in a call"
        )
    return stream.getvalue()


def get_import_path() -> tuple[str, ...]:
    """This program's `sys.path` with "" in place of Python's own folders, which may differ from host to host."""
    path = (
        folder
        for folder in map(os.path.abspath, sys.path)
        if not re.search(r"/python\d+\.zip$", folder)
    )
    return tuple("" if folder.startswith(modules.PYTHONS_FOLDERS) else folder for folder in path)
