"""Inspects operators that are objects with `__call__`.

Such an object is treated like one with `execute` if it has `open`, `flush` or `close`. Otherwise
it is treated like a function, and threads share it: it may be a large model, or one that the
program updates.
"""

from __future__ import annotations

import inspect
from typing import Any

from runtime.base.annotations import read_signature

HOOKS = ("open", "flush", "close")
"""The optional methods of an operator, which its task calls without arguments."""


def is_callable_object(operator: Any) -> bool:
    """Return whether `operator` can be called, but is no function or class and has no `execute`."""
    is_function_or_class = inspect.isroutine(operator) or inspect.isclass(operator)
    return callable(operator) and not is_function_or_class and not hasattr(operator, "execute")


def has_hook(operator: Any, name: str) -> bool:
    """Return whether `operator` has a method `name` that can be called without arguments."""
    method = getattr(operator, name, None)
    if not callable(method):
        return False
    try:
        read_signature(method).bind()
    except TypeError:
        return False
    except ValueError:
        pass  # The method is a builtin without a signature, so assume that it needs no arguments.
    return True
