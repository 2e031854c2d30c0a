"""Pack what a program gives to a job and workers cannot import: its own code, and its config."""

from __future__ import annotations

import io
import os
import re
import sys
from collections.abc import Callable
from typing import Any

from runtime.base.user_program import top_level
from runtime.job import Entry
from runtime.plan.by_value import Pickler
from runtime.plan.code import modules, torch_settings

_MAX_PICKLE_MIB = 64
"""The size limit of a pickled entry or config."""


def make_entry(function: Callable[..., Any]) -> Entry:
    """Make the entry of a function or class: by name if workers can import it, or else by value.

    Raise `ValueError` if it cannot be sent.
    """
    module = getattr(function, "__module__", None) or "__main__"
    name = getattr(function, "__qualname__", type(function).__name__)
    target = f"{module}:{name}"
    if modules.is_importable(function):
        return Entry("object", target)
    log_level = top_level.find_screen_log_level()
    code = modules.Deferred(top_level.apply_and_return, log_level, False, function)
    settings = torch_settings.find_changed()
    # Wrap the code only if there are settings, since applying them makes the workers import torch.
    if settings:
        code = modules.Deferred(torch_settings.apply_and_return, settings, code)
    return Entry("object", target, code=pickle_for_workers(code))


def pickle_for_workers(value: Any) -> bytes:
    """Pickle a value with the code that it needs. Raise `ValueError` if it cannot be sent."""
    stream = io.BytesIO()
    try:
        Pickler(stream, protocol=5).dump(value)
    except Exception as error:
        raise ValueError(
            f"cannot be sent to the workers ({error}); make files, locks and connections inside "
            "the role (an operator: in open()), not in a global that it uses"
        ) from error
    size = stream.tell()
    if size > _MAX_PICKLE_MIB << 20:
        raise ValueError(
            f"has {size >> 20} MiB with the globals that it uses, at most {_MAX_PICKLE_MIB}; "
            "load models and data inside the role, or pass them in a call"
        )
    return stream.getvalue()


def get_import_path() -> tuple[str, ...]:
    """Return this program's `sys.path` for its workers.

    Python's own folders may differ from host to host, so "" stands in the place of each.
    """
    path = []
    for folder in map(os.path.abspath, sys.path):
        if re.search(r"/python\d+\.zip$", folder):
            continue
        is_pythons_own = folder.startswith(modules.PYTHON_LIBRARY_FOLDERS)
        path.append("" if is_pythons_own else folder)
    return tuple(path)
