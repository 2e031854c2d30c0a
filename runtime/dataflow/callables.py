"""Inspects operators that are objects with `__call__`.

Such an object is treated like one with `execute` if it has `open`, `flush` or `close`. Otherwise
it is treated like a function, and threads share it: it may be a large model, or one that the
program updates.
"""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

from runtime.base.annotations import read_signature

HOOKS = ("open", "flush", "close")
"""The optional methods of an operator, which its task calls without arguments."""

_CONTAINER_TYPES = (list, dict, set)


def is_callable_object(operator: Any) -> bool:
    """Return whether `operator` can be called, but is no function or class and has no `execute`."""
    is_function_or_class = inspect.isroutine(operator) or inspect.isclass(operator)
    return callable(operator) and not is_function_or_class and not hasattr(operator, "execute")


def has_state(operator: Any) -> bool:
    """Return whether `operator` is an object, a class that makes one, or a method of one."""
    if isinstance(operator, partial):
        return has_state(operator.func)
    if inspect.isclass(operator):
        return operator.__module__ != "builtins"  # One such as `str` is used as a function.
    if not inspect.isroutine(operator):
        return True
    receiver = getattr(operator, "__self__", None)
    return not (receiver is None or inspect.ismodule(receiver) or inspect.isclass(receiver))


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


class AttributeSnapshot:
    """An object's attributes at one moment, with the lengths of its lists, dicts and sets."""

    def __init__(self, operator: Any) -> None:
        self._operator = operator
        self._values = dict(getattr(operator, "__dict__", {}))
        self._lengths = {
            name: len(value)
            for name, value in self._values.items()
            if isinstance(value, _CONTAINER_TYPES)
        }

    def list_changed(self) -> list[str]:
        """Return the attributes that were replaced, or changed their length, since the snapshot."""
        current = AttributeSnapshot(self._operator)
        changed = []
        for name, value in current._values.items():
            is_replaced = value is not self._values.get(name)
            is_resized = current._lengths.get(name) != self._lengths.get(name)
            if is_replaced or is_resized:
                changed.append(name)
        return changed
