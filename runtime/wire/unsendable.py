"""Finds the part of a value that cannot be sent, and makes the error that names it.

A *path* leads from a value to one of its parts, in steps such as "[0]", "['lr']" and ".weight".
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from runtime.errors import MisuseError
from runtime.wire.sharded import ShardError
from runtime.wire.value_format import USER_CODE_ERRORS

ValueName = str | Callable[[Sequence[str]], str]
"""The name of a value in an error message, or a function that names its part at a given path."""

_MAX_PATH_STEPS = 32


def format_class_name(kind: type) -> str:
    """Return the name of a class as Python's tracebacks write it."""
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")


def name_part(what: ValueName, path: Sequence[str] = ()) -> str:
    """Return the name of the part at `path` in the value that is called `what`."""
    if isinstance(what, str):
        return what + "".join(path)
    return what(path)


def make_unpicklable_error(
    value: Any, error: BaseException, what: ValueName, pickle: Callable[[Any], object]
) -> MisuseError:
    """Return the error for a `value` for which `pickle(value)` has raised `error`."""
    if isinstance(error, RecursionError):
        return MisuseError(f"{name_part(what)} cannot be sent: nested too deeply")

    # Descend as long as one child, pickled by itself, fails in the same way.
    culprit = value
    path = []
    for _ in range(_MAX_PATH_STEPS):
        for step, child in _list_children(culprit):
            if repr(_catch_error(pickle, child)) == repr(error):
                culprit = child
                path.append(step)
                break
        else:
            break

    verb = "sent" if isinstance(error, ShardError) else "pickled"
    class_name = format_class_name(type(culprit))
    return MisuseError(f"{name_part(what, path)} ({class_name}) cannot be {verb}: {error}")


def make_needs_pickle_error(value: Any, culprit: object, what: ValueName) -> MisuseError:
    """Return the error for a `value` whose part `culprit` needs pickle, where that is off."""
    part_name = name_part(what, _find_path(value, culprit, _MAX_PATH_STEPS) or ())
    class_name = format_class_name(type(culprit))
    return MisuseError(
        f"{part_name} ({class_name}) would have to be pickled, and pickle is off here"
    )


def _catch_error(function: Callable[[Any], object], value: Any) -> BaseException | None:
    """Return what `function(value)` raises, or None."""
    try:
        function(value)
    except USER_CODE_ERRORS as error:
        return error
    return None


def _find_path(value: Any, target: object, max_steps: int) -> list[str] | None:
    """Return the keys and attributes that lead from `value` to the object `target`.

    Return None if `target` is not found within `_MAX_PATH_STEPS` steps.
    """
    if value is target:
        return []
    if max_steps == 0:
        return None
    for step, child in _list_children(value):
        rest = _find_path(child, target, max_steps - 1)
        if rest is not None:
            return [step, *rest]
    return None


def _list_children(value: Any) -> list[tuple[str, Any]]:
    """Return the items, keys or attributes of `value`, each with the step that leads to it."""
    if isinstance(value, dict):
        items = [(f"[{key!r:.60}]", item) for key, item in value.items()]
        keys = [(f" key {key!r:.60}", key) for key in value]
        return items + keys
    if isinstance(value, list | tuple):
        return [(f"[{index}]", item) for index, item in enumerate(value)]
    if isinstance(value, set | frozenset):
        return [(f"{{{item!r:.60}}}", item) for item in value]
    return [(f".{name}", item) for name, item in getattr(value, "__dict__", {}).items()]
