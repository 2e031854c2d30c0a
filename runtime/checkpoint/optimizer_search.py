"""Find the optimizers in a state, also inside of objects that wrap them."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from runtime.base.logs import advisory

_MAX_SEARCHED_ITEMS = 64
"""A larger container holds data, such as a replay buffer, so containers in it are passed over."""
_MAX_ATTRIBUTE_DEPTH = 3


@advisory
def find_optimizers(root: Any) -> list[Any]:
    """Return each optimizer in `root` once."""
    found = []
    seen = set()
    queue = deque([(root, 0)])
    while queue:
        value, attribute_depth = queue.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))

        own_class: type = type(value)
        kind = _classify(own_class)
        if kind == "optimizer":
            found.append(value)
        elif kind == "container":
            queue.extendleft((item, attribute_depth) for item in _list_items(value))
        elif kind == "wrapper" and attribute_depth < _MAX_ATTRIBUTE_DEPTH:
            queue.extend((item, attribute_depth + 1) for item in _list_attributes(value))
    return found


def find_inner_optimizers(wrapper: Any) -> list[Any]:
    """Return the optimizers in the attributes of an object, which may be an optimizer itself."""
    own_class: type = type(wrapper)
    if _classify(own_class) is None:
        return []
    found = find_optimizers(_list_attributes(wrapper)) or []
    return [each for each in found if hasattr(each, "param_groups") and each is not wrapper]


def list_optimizers(owner: Any) -> list[Any]:
    """Return an object if it is an optimizer, and the optimizers in its attributes."""
    own_class: type = type(owner)
    itself = [owner] if _classify(own_class) == "optimizer" else []
    return itself + find_inner_optimizers(owner)


def _list_items(container: Any) -> list[Any]:
    items = container.values() if isinstance(container, Mapping) else container
    skipped = (None, "container") if len(container) > _MAX_SEARCHED_ITEMS else (None,)
    searched_types = {each for each in set(map(type, items)) if _classify(each) not in skipped}
    if not searched_types:
        return []
    return [item for item in items if type(item) in searched_types]


def _list_attributes(owner: Any) -> list[Any]:
    values = []
    for value in list(getattr(owner, "__dict__", {}).values()):
        kind: type = type(value)
        # Do not search a mapping that is not a dict, since it might compute its values or read them
        # from a disk.
        is_foreign_mapping = issubclass(kind, Mapping) and not issubclass(kind, dict)
        if _classify(kind) is not None and not is_foreign_mapping:
            values.append(value)
    return values


@lru_cache(maxsize=1024)
def _classify(kind: Any) -> str | None:
    """Return "optimizer", "wrapper" or "container", or None for a type that is not searched."""
    torch_bases = {base.__name__ for base in kind.__mro__ if base.__module__.startswith("torch.")}
    if "Optimizer" in torch_bases:
        return "optimizer"
    if hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict"):
        is_known = "Module" in torch_bases or kind.__module__.startswith("runtime.")
        return None if is_known else "wrapper"
    return "container" if issubclass(kind, Mapping | list | tuple) else None
