"""Pickle the objects that scripts have and that cloudpickle refuses or copies wrongly."""

from __future__ import annotations

import dataclasses
import functools
import io
import typing
import uuid
from collections.abc import Callable
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import Any

from runtime.plan.code import lazy_annotations, modules, type_statements, variables
from runtime.wire import sharded
from runtime.wire.sharded import Reducer

_SINGLEDISPATCH_WRAPPER_CODE = functools.singledispatch(repr).__code__  # type: ignore[attr-defined]
_SINGLEDISPATCH_ATTRIBUTES = ("register", "dispatch", "registry", "_clear_cache")

# These tables never release a sentinel, since a bare `object()` cannot be weakly referenced. That
# costs little, because only a few are ever sent.
_sentinels_by_token: dict[bytes, object] = {}
_tokens_by_sentinel: dict[object, bytes] = {}


@functools.lru_cache(maxsize=1024)
def find_reducer(kind: type) -> Reducer | None:
    """Return the reducer for objects of `kind`, if there is one. It may give `NotImplemented`."""
    reducer = _REDUCERS_BY_TYPE.get(kind) or sharded.find_reducer(kind)
    if reducer is None and issubclass(kind, io.TextIOBase):
        return modules.reduce_stream
    if reducer is None and issubclass(kind, ModuleType) and kind is not ModuleType:
        return modules.reduce_module_subclass
    return reducer


def _reduce_cached_property(value: functools.cached_property[Any]) -> Any:
    """Reduce a `cached_property` without its lock, which cannot be pickled."""
    return type(value), (value.func,), {"attrname": value.attrname}


def _reduce_lru_cache(wrapper: Any) -> Any:
    if modules.is_importable(wrapper):
        return NotImplemented
    return _make_lru_cache, (wrapper.__wrapped__, wrapper.cache_parameters())


def _make_lru_cache(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _reduce_dataclasses_marker(marker: object) -> Any:
    """Pickle `MISSING` or `KW_ONLY` by name, since `dataclasses` knows them by their identity."""
    name = "MISSING" if marker is dataclasses.MISSING else "KW_ONLY"
    return modules.get_attribute, ("dataclasses", name)


def _reduce_part_of_param_spec(part: typing.ParamSpecArgs | typing.ParamSpecKwargs) -> Any:
    """Reduce the `P.args` or `P.kwargs` of a `ParamSpec`."""
    return type(part), (part.__origin__,)


def _reduce_sentinel(sentinel: object) -> Any:
    """Make an `object()` arrive as the same one each time, so that `is` works on it."""
    token = _tokens_by_sentinel.setdefault(sentinel, uuid.uuid4().bytes)
    _sentinels_by_token[token] = sentinel
    return _find_sentinel, (token,)


def _find_sentinel(token: bytes) -> object:
    sentinel = _sentinels_by_token.setdefault(token, object())
    _tokens_by_sentinel[sentinel] = token
    return sentinel


def is_singledispatch_function(function: FunctionType) -> bool:
    """Return whether `functools.singledispatch` has made `function`."""
    return function.__code__ is _SINGLEDISPATCH_WRAPPER_CODE


def get_singledispatch_state(dispatcher: Any) -> tuple[dict[type, Any], dict[str, Any]]:
    """Return the implementations and the attributes of a `singledispatch` function."""
    attributes = {name: getattr(dispatcher, name) for name in ("__module__", "__doc__")}
    attributes["__name__"] = dispatcher.__name__
    attributes["__qualname__"] = dispatcher.__qualname__
    for name, value in vars(dispatcher).items():
        if name not in _SINGLEDISPATCH_ATTRIBUTES:
            attributes[name] = value
    return dict(dispatcher.registry), attributes


def make_dispatcher() -> Any:
    """Make an empty `singledispatch` function. Its implementations may refer to it."""
    return functools.singledispatch(repr)


def fill_dispatcher(dispatcher: Any, description: tuple[dict[type, Any], dict[str, Any]]) -> None:
    """Restore the implementations and the attributes of a `singledispatch` function."""
    implementations, attributes = description
    for kind, implementation in implementations.items():
        dispatcher.register(kind, implementation)
    for name, value in attributes.items():
        setattr(dispatcher, name, value)


_REDUCERS_BY_TYPE: dict[type, Reducer] = {
    functools.cached_property: _reduce_cached_property,
    variables.LRU_CACHE_TYPE: _reduce_lru_cache,
    type(dataclasses.MISSING): _reduce_dataclasses_marker,
    type(dataclasses.KW_ONLY): _reduce_dataclasses_marker,
    object: _reduce_sentinel,
    MethodType: modules.reduce_method,
    BuiltinMethodType: modules.reduce_method,
    typing.TypeAliasType: type_statements.reduce_alias,
    typing.TypeVar: type_statements.reduce_parameter,
    typing.TypeVarTuple: type_statements.reduce_parameter,
    typing.ParamSpec: type_statements.reduce_parameter,
    typing.ParamSpecArgs: _reduce_part_of_param_spec,
    typing.ParamSpecKwargs: _reduce_part_of_param_spec,
}
if lazy_annotations.ARE_LAZY:
    _REDUCERS_BY_TYPE[typing.ForwardRef] = lazy_annotations.reduce_forward_reference
