"""Hash globals and class attributes, so that a receiver can tell which ones the program changed.

A value's hash covers its pickle and, for each function in it, that function's code and globals.
A class counts only by its identity, since its attributes have fingerprints of their own.

The hashes travel with the code, so a sender keeps no record for each receiver. Queues, restarts and
a worker's process pools thus need nothing of their own.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import marshal
import pickle
import uuid
import weakref
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import cloudpickle

from runtime.plan.code import lazy_annotations, modules, reducers, variables
from runtime.wire import tensors, values
from runtime.wire.sharded import ShardError

Fingerprint = tuple[bytes, int | None]
"""A value's hash and its group number. Values that share a mutable object have the same group."""

_SCALAR_TYPES = frozenset({type(None), bool, int, float, str})
"""The types whose values contain no other objects."""
_MUTABLE_TYPE_NAMES = frozenset(
    {"list", "dict", "set", "bytearray", "deque", "ndarray", "Tensor", "Parameter"}
)
"""The mutable types by which two values count as sharing an object.

Instances of other classes are noticed through their `__dict__`.
"""

_DATACLASS_ATTRIBUTES = frozenset(
    {"__annotations__", "__dataclass_fields__", "__dataclass_params__", "__match_args__"}
)
"""Class attributes that stay as they were defined. Hashing them would slow each dataclass down."""


_class_tokens = weakref.WeakKeyDictionary[type, bytes]()
"""For each class that is sent by value, random bytes that stand for it in hashes."""


class UnsendableError(pickle.PicklingError):
    """A global or class attribute cannot be pickled. The message names it."""


class _HashedValue(NamedTuple):
    """The hash of one value, which leaves out the functions in it."""

    value: Any
    """The value is kept alive, so that no other object gets its `id`."""
    digest: bytes
    children: list[tuple[str, Any]]
    """The functions and globals that the value refers to, each with its description for error
    messages.
    """
    group: int | None = None


class Fingerprinter:
    """A hasher of the globals and class attributes in one pickle.

    It hashes each value only once.
    """

    def __init__(self) -> None:
        self._hashed_values_by_id: dict[int, _HashedValue] = {}
        self._mutable_parts_by_id: dict[int, tuple[Any, int]] = {}
        """Each mutable part that was seen, with its group, by `id`."""
        self._assigned_globals_by_namespace: dict[int, set[str]] = {}
        """The globals that functions assign, by the `id` of their namespace."""

    def take(self, value: Any, place: str) -> Fingerprint:
        """Return the fingerprint of `value`. Raise an `UnsendableError` that names `place`."""
        digest = hashlib.sha256()
        visited = set()
        waiting = [(place, value)]
        while waiting:
            name, reached = waiting.pop()
            hashed = self._hash_once(reached, name)
            digest.update(hashed.digest)
            if id(reached) not in visited:
                visited.add(id(reached))
                waiting.extend(hashed.children)
        return digest.digest()[:16], self._hashed_values_by_id[id(value)].group

    def fingerprint_attributes(
        self, cls: type, attributes: dict[str, Any]
    ) -> dict[str, Fingerprint]:
        """Return the fingerprint of each of the `attributes` of `cls`."""
        fingerprints: dict[str, Fingerprint] = {}
        is_simple = _is_simple_dataclass(cls)
        for name, value in attributes.items():
            if is_simple and (
                name in _DATACLASS_ATTRIBUTES or variables.is_made_by_dataclass(value)
            ):
                fingerprints[name] = (b"", None)
            else:
                place = f"the class attribute {cls.__qualname__}.{name}"
                fingerprints[name] = self.take(value, place)
        return fingerprints

    def uses_assigned_global(self, function: FunctionType) -> bool:
        """Return whether `function` uses a global that any function of its module assigns."""
        namespace = function.__globals__
        names = variables.find_global_names(function.__code__)
        if not names.used or modules.find_library_of_function(function):
            return False
        if id(namespace) not in self._assigned_globals_by_namespace:
            self._assigned_globals_by_namespace[id(namespace)] = variables.find_assigned_globals(
                namespace
            )
        assigned = self._assigned_globals_by_namespace[id(namespace)]
        # Add what this function assigns, since the search of the module misses a function that a
        # decorator hides.
        assigned.update(names.assigned)
        return not assigned.isdisjoint(names.used)

    def _hash_once(self, value: Any, place: str) -> _HashedValue:
        """Hash a value unless that was done before. An error names `place`."""
        if id(value) not in self._hashed_values_by_id:
            try:
                self._hashed_values_by_id[id(value)] = self._hash_value(value)
            except (ShardError, RecursionError):
                raise
            except Exception as error:
                kind = values.format_class_name(type(value))
                raise UnsendableError(f"{place} ({kind}): {error}") from error
        return self._hashed_values_by_id[id(value)]

    def _hash_value(self, value: Any) -> _HashedValue:
        if type(value) in _SCALAR_TYPES:
            return _HashedValue(value, pickle.dumps(value), [])
        if type(value) is FunctionType and not modules.is_importable(value):
            return self._hash_function(value)
        hasher = _Hasher()
        digest = hasher.hash(value)
        return _HashedValue(value, digest, hasher.functions, self._find_sharing_group(hasher))

    def _hash_function(self, function: FunctionType) -> _HashedValue:
        """Hash a function's code, defaults and closure, and list its globals to be hashed
        separately.
        """
        hasher = _Hasher()
        if reducers.is_singledispatch_function(function):
            digest = hasher.hash(reducers.get_singledispatch_state(function))
            return _HashedValue(function, digest, hasher.functions)
        used = variables.read_globals(function)
        definition = (
            _hash_code(function.__code__),
            list(used),
            self.uses_assigned_global(function),
            function.__defaults__,
            function.__kwdefaults__,
            function.__closure__,
            vars(function),
        )
        digest = hasher.hash(definition)
        children = [(describe_global(function, name), value) for name, value in used.items()]
        return _HashedValue(function, digest, hasher.functions + children)

    def _find_sharing_group(self, hasher: _Hasher) -> int | None:
        """Return the group number of the value just hashed.

        It is that of an earlier value with which it shares a mutable object, or else a new one.
        Return None if it has no mutable parts.
        """
        pickled = hasher.memo.copy().values()
        parts = [part for _, part in pickled if type(part).__name__ in _MUTABLE_TYPE_NAMES]
        if not parts:
            return None
        earlier = (
            self._mutable_parts_by_id[id(part)][1]
            for part in parts
            if id(part) in self._mutable_parts_by_id
        )
        group = next(earlier, len(self._hashed_values_by_id))
        for part in parts:
            self._mutable_parts_by_id.setdefault(id(part), (part, group))
        return group


class _Hasher(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that hashes one value, and lists the functions in it without pickling them."""

    def __init__(self) -> None:
        digest = hashlib.sha256()
        super().__init__(
            SimpleNamespace(write=digest.update),
            protocol=5,
            buffer_callback=lambda buffer: digest.update(buffer.raw()),
        )
        values.add_tensor_reducers(self, tensors.TensorEncodingState())
        self._digest = digest
        self.functions: list[tuple[str, Any]] = []

    def hash(self, value: Any) -> bytes:
        """Return the hash of a value's pickle."""
        self.dump(value)
        return self._digest.digest()

    def reducer_override(self, value: Any) -> Any:
        """Put a stand-in in the place of each class and function that is sent by value."""
        kind: Any = type(value)
        # Pickle `bytes` itself as usual, since the stand-ins below are made from it.
        if value is bytes:
            return NotImplemented
        if issubclass(kind, type):
            if modules.is_importable(value):
                return NotImplemented
            return bytes, (_class_tokens.setdefault(value, uuid.uuid4().bytes),)
        if lazy_annotations.is_annotate_function(value):
            return lazy_annotations.reduce_annotate_function(value)
        if kind is FunctionType:
            if modules.is_importable(value):
                return NotImplemented
            self.functions.append((f"the function {value.__qualname__}", value))
            return bytes, ()
        if kind is ModuleType and modules.is_unimportable_module(value):
            content = {name: item for name, item in vars(value).items() if name[:2] != "__"}
            return bytes, (), content
        reducer = reducers.find_reducer(kind)
        return NotImplemented if reducer is None else reducer(value)


def _is_simple_dataclass(cls: type) -> bool:
    """Return whether `cls` is a dataclass whose defaults the program cannot change."""
    fields = vars(cls).get("__dataclass_fields__")
    if fields is None:
        return False
    for field in fields.values():
        has_factory = field.default_factory not in (dataclasses.MISSING, list, dict, set)
        has_default = field.default is not dataclasses.MISSING
        if has_factory or (has_default and type(field.default) not in _SCALAR_TYPES):
            return False
    return True


def describe_global(function: FunctionType, name: str) -> str:
    """Return a phrase such as "the global x of train" for use in messages."""
    return f"the global {name} of {function.__qualname__}"


@functools.lru_cache(maxsize=4096)
def _hash_code(code: CodeType) -> bytes:
    # Use version 2 of marshal's format, the last whose output does not depend on reference counts.
    return hashlib.sha256(marshal.dumps(_replace_slices(code), 2)).digest()


def _replace_slices(constant: Any) -> Any:
    """Return code or one of its constants with lists for slices, which version 2 cannot write.

    From Python 3.14 on, the slice in `tokens[1:]` is a constant.
    """
    if isinstance(constant, CodeType):
        return constant.replace(co_consts=_replace_slices(constant.co_consts))
    if isinstance(constant, tuple):
        return tuple(map(_replace_slices, constant))
    if isinstance(constant, slice):
        return [constant.start, constant.stop, constant.step]
    return constant
