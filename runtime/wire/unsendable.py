"""Finds the part of a value that cannot be sent, and makes the error that names it.

A *path* leads from a value to one of its parts, in steps such as "[0]", "['lr']" and ".weight".
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from runtime.errors import MisuseError
from runtime.wire.array_count import MAX_ARRAYS, TooManyArrays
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
    if isinstance(error, TooManyArrays):
        return MisuseError(
            f"{name_part(what)} cannot be sent: it has more than {MAX_ARRAYS:,} tensors and "
            "arrays. Join them into larger ones, or send them in parts"
        )

    def fails_alike(part: Any) -> bool:
        return _describe_failure(pickle, part) == repr(error)

    # Descend as long as one child, pickled by itself, fails in the same way.
    culprit = value
    path = []
    ancestor_ids = {id(value)}
    for _ in range(_MAX_PATH_STEPS):
        children = [pair for pair in _list_children(culprit) if id(pair[1]) not in ancestor_ids]
        # Halve the children instead of trying each, since all may refer to one large object.
        while len(children) > 1:
            first_half = children[: len(children) // 2]
            is_in_first_half = fails_alike([child for _, child in first_half])
            children = first_half if is_in_first_half else children[len(first_half) :]
        if not children or not fails_alike(children[0][1]):
            break
        step, culprit = children[0]
        path.append(step)
        ancestor_ids.add(id(culprit))

    verb = "sent" if isinstance(error, ShardError | MisuseError) else "pickled"
    class_name = format_class_name(type(culprit))
    return MisuseError(f"{name_part(what, path)} ({class_name}) cannot be {verb}: {error}")


def make_needs_pickle_error(value: Any, culprit: object, what: ValueName) -> MisuseError:
    """Return the error for a `value` whose part `culprit` needs pickle, where that is off."""
    part_name = name_part(what, _find_path(value, culprit))
    class_name = format_class_name(type(culprit))
    return MisuseError(
        f"{part_name} ({class_name}) would have to be pickled, and pickle is off here"
    )


def _describe_failure(function: Callable[[Any], object], value: Any) -> str:
    """Return the `repr` of what `function(value)` raises, or ""."""
    try:
        function(value)
    except USER_CODE_ERRORS as error:
        return repr(error)
    return ""


def _find_path(value: Any, target: object) -> Sequence[str]:
    """Return the shortest path from `value` to the object `target`, or an empty one."""
    unvisited: deque[tuple[Any, tuple[str, ...]]] = deque([(value, ())])
    seen_ids = {id(value)}
    while unvisited:
        part, path = unvisited.popleft()
        if part is target or len(path) > _MAX_PATH_STEPS:
            return path if part is target else ()
        for step, child in _list_children(part):
            if id(child) not in seen_ids:
                seen_ids.add(id(child))
                unvisited.append((child, (*path, step)))
    return ()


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
