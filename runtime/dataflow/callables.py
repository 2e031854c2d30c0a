"""Operators that are objects with `__call__`.

One with `open`, `flush` or `close` is treated like an object with `execute`. Any other is treated
like a function, and threads share it: it may be a large model, or one that the program updates.
"""

from __future__ import annotations

import inspect
from typing import Any

HOOKS = ("open", "flush", "close")
_CONTAINERS = (list, dict, set)


def is_callable_object(operator: Any) -> bool:
    is_function = inspect.isroutine(operator) or inspect.isclass(operator)
    return callable(operator) and not is_function and not hasattr(operator, "execute")


def has_hook(operator: Any, name: str) -> bool:
    """Tell whether it has that method, and whether that can be called without arguments."""
    method = getattr(operator, name, None)
    if not callable(method):
        return False
    try:
        inspect.signature(method).bind()
    except TypeError:
        return False
    except ValueError:
        pass  # It is a builtin without a signature.
    return True


class Attributes:
    """An object's attributes at one moment, with the lengths of its lists, dicts and sets."""

    def __init__(self, operator: Any) -> None:
        self._operator = operator
        self._values = dict(getattr(operator, "__dict__", {}))
        self._lengths = {
            name: len(value)
            for name, value in self._values.items()
            if isinstance(value, _CONTAINERS)
        }

    def list_changed(self) -> list[str]:
        now = Attributes(self._operator)
        return [
            name
            for name, value in now._values.items()
            if value is not self._values.get(name)
            or now._lengths.get(name) != self._lengths.get(name)
        ]
