"""Find the module behind a dict of weights, such as the result of `model.state_dict()`.

Such a dict does not refer to its module, so all objects of the process are searched.
"""

from __future__ import annotations

import gc
import sys
from functools import cached_property
from itertools import chain, compress, starmap, tee
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from runtime.base.tensors.local_shards import find_storage
from runtime.base.tensors.module_facts import find_wrapped_attribute

_owners_by_storage = WeakKeyDictionary[Any, dict[str, WeakSet[Any]]]()
"""The modules that a search has found, by the storage and the key of their tensor."""


class ModuleFinder:
    """Finds the modules of several dicts with at most one search, which takes about 0.1 s."""

    @cached_property
    def _modules(self) -> list[Any]:
        return _list_live_modules()

    def find_owners(self, key: str, tensor: Any) -> list[Any]:
        """Return the modules that have `tensor` as `key`, or else those it may be a copy from."""
        storage = find_storage(tensor)
        known = {} if storage is None else _owners_by_storage.setdefault(storage, {})
        if known.get(key):
            return list(known[key])

        namesakes = []
        for module in self._modules:
            own = _look_up(module, key)
            if own is not None and own.shape == tensor.shape:
                namesakes.append((module, own))
        owners = [module for module, own in namesakes if find_storage(own) is storage]
        known[key] = WeakSet(owners)
        return owners or [module for module, _ in namesakes]


def is_known_as_shared(key: str, tensor: Any) -> bool:
    """Return whether a search has found a module with `tensor` itself, so that it is no copy."""
    storage = find_storage(tensor)
    return storage is not None and bool(_owners_by_storage.get(storage, {}).get(key))


def _list_live_modules() -> list[Any]:
    kinds = [sys.modules["torch"].nn.Module]
    for kind in kinds:
        kinds += type.__subclasses__(kind)
    is_module_kind = frozenset(kinds).__contains__

    # The list of all objects is made and dropped within the last call, which runs no bytecode.
    # Another thread would fail if it went on building a tuple while that list refers to it.
    objects, same_objects = tee(chain.from_iterable(starmap(gc.get_objects, [()])))
    return list(compress(objects, map(is_module_kind, map(type, same_objects))))


def _look_up(module: Any, key: str) -> Any:
    """Return the parameter or buffer with this key, which may leave out inner wrappers, or None."""
    attribute, _, rest = key.partition(".")
    if not rest:
        parameter = _get_member(module, "_parameters", attribute)
        return _get_member(module, "_buffers", attribute) if parameter is None else parameter

    child = _get_member(module, "_modules", attribute)
    while child is not None:
        tensor = _look_up(child, rest)
        kind: type = type(child)
        wrapped_attribute = find_wrapped_attribute(kind)
        if tensor is not None or wrapped_attribute is None:
            return tensor
        child = getattr(child, wrapped_attribute)
    return None


def _get_member(module: Any, table: str, attribute: str) -> Any:
    # A module of TorchScript has no dicts there, and one whose constructor failed has nothing.
    members = vars(module).get(table)
    return members.get(attribute) if isinstance(members, dict) else None
