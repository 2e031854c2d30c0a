"""Find the optimizers and schedulers in a state, also inside of objects that wrap them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

_MAX_SEARCHED_ITEMS = 64
"""A larger container holds data, such as a replay buffer, so containers in it are passed over."""
_MAX_ATTRIBUTE_DEPTH = 3


class FoundObject(NamedTuple):
    """An object, with the Python expression that leads to it."""

    expression: str
    value: Any
    attribute_depth: int = 0
    """How many attributes are on that way. Behind one, it is not sure that the object is saved."""

    @property
    def kind(self) -> str | None:
        """Return what `_classify` says of the object's class."""
        own_class: type = type(self.value)
        return _classify(own_class)


def find_optimizers_and_schedulers(root: Any, expression: str = "state") -> list[FoundObject]:
    """Return each optimizer and scheduler in `root` once, through attributes only if need be."""
    found = []
    seen = set()
    queue = deque([FoundObject(expression, root)])
    while queue:
        entry = queue.popleft()
        if id(entry.value) in seen:
            continue
        seen.add(id(entry.value))

        kind = entry.kind
        if kind == "wanted":
            found.append(entry)
        elif kind == "container":
            queue.extendleft(reversed(list(_list_items(entry))))
        elif kind == "wrapper" and entry.attribute_depth < _MAX_ATTRIBUTE_DEPTH:
            queue.extend(_list_attributes(entry))
    return found


def find_inner_optimizers(wrapper: Any) -> list[Any]:
    """Return the optimizers in the attributes of an object, which may be an optimizer itself."""
    root = FoundObject("", wrapper)
    if root.kind is None:
        return []
    attributes = [entry.value for entry in _list_attributes(root)]
    found = [entry.value for entry in find_optimizers_and_schedulers(attributes)]
    return [each for each in found if hasattr(each, "param_groups") and each is not wrapper]


def _list_items(entry: FoundObject) -> Iterator[FoundObject]:
    container = entry.value
    is_mapping = isinstance(container, Mapping)
    types = set(map(type, container.values() if is_mapping else container))
    skipped = (None, "container") if len(container) > _MAX_SEARCHED_ITEMS else (None,)
    searched_types = {each for each in types if _classify(each) not in skipped}
    if not searched_types:
        return
    items: Iterable[tuple[Any, Any]] = container.items() if is_mapping else enumerate(container)
    for key, item in items:
        if type(item) in searched_types:
            yield FoundObject(f"{entry.expression}[{key!r}]", item, entry.attribute_depth)


def _list_attributes(entry: FoundObject) -> Iterator[FoundObject]:
    for name, value in list(getattr(entry.value, "__dict__", {}).items()):
        kind: type = type(value)
        # Any other mapping might compute its values, or read them from a disk.
        is_foreign_mapping = issubclass(kind, Mapping) and not issubclass(kind, dict)
        if _classify(kind) is not None and not is_foreign_mapping:
            yield FoundObject(f"{entry.expression}.{name}", value, entry.attribute_depth + 1)


@lru_cache(maxsize=1024)
def _classify(kind: Any) -> str | None:
    """Return "wanted", "wrapper" or "container", or None for a type that is not searched."""
    torch_bases = {base.__name__ for base in kind.__mro__ if base.__module__.startswith("torch.")}
    if not torch_bases.isdisjoint(("Optimizer", "LRScheduler")):
        return "wanted"
    if hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict"):
        is_known = "Module" in torch_bases or kind.__module__.startswith("runtime.")
        return None if is_known else "wrapper"
    return "container" if issubclass(kind, Mapping | list | tuple) else None
