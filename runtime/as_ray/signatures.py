"""Describe the methods of an actor's class, so that a handle can check calls without the class."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

from runtime.base.annotations import read_signature
from runtime.calls.method import find_generator_function

READY_METHOD = "__ray_ready__"
CALL_METHOD = "__ray_call__"
TERMINATE_METHOD = "__ray_terminate__"
OPTIONS_ATTRIBUTE = "__ray_method_options__"
"""The attribute of a function in which `@ray.method` leaves its options."""

_METHODS_NEVER_CALLED_REMOTELY = ("__init__", "__new__", "__del__", "__init_subclass__")
_ANNOTATION_ATTRIBUTES = ("__annotations__", "__annotate_func__")
"""From Python 3.14 on, reading the first may raise, and the second looks like a method."""


class ParameterOutline(NamedTuple):
    """One parameter, without its annotation and default, which need not be picklable."""

    name: str
    kind: int
    """The value of an `inspect.Parameter.kind`."""
    has_default: bool


class CallSignature:
    """The parameters of a function, against which a call is checked before it is sent."""

    def __init__(self, parameters: Sequence[ParameterOutline]) -> None:
        self._parameters = tuple(parameters)
        self._accepted_shapes: set[tuple[Any, ...]] = set()
        """The calls that are known to fit: the number of their arguments, and their keywords."""

    @classmethod
    def from_function(cls, function: Callable[..., Any], *, skips_first: bool) -> CallSignature:
        """Read the parameters of `function`. With `skips_first`, its `self` is left out."""
        try:
            signature = read_signature(function)
        except (TypeError, ValueError):  # Some functions of extension modules have no signature.
            signature = read_signature(lambda *args, **kwargs: None)
        parameters = list(signature.parameters.values())
        if skips_first and parameters and parameters[0].kind != inspect.Parameter.VAR_POSITIONAL:
            del parameters[0]
        return cls(
            [
                ParameterOutline(each.name, int(each.kind), each.default is not each.empty)
                for each in parameters
            ]
        )

    def check(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise `TypeError` if these arguments do not fit the function, which is called `name`."""
        shape = (len(args), *kwargs)
        if shape in self._accepted_shapes:
            return
        try:
            self._build_signature().bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{name}(): {error}") from None
        self._accepted_shapes.add(shape)

    def __reduce__(self) -> tuple[Any, ...]:
        return CallSignature, (self._parameters,)

    def _build_signature(self) -> inspect.Signature:
        parameters = []
        for outline in self._parameters:
            kind: Any = outline.kind
            default = None if outline.has_default else inspect.Parameter.empty
            parameters.append(inspect.Parameter(outline.name, kind, default=default))
        return inspect.Signature(parameters)


class MethodOutline(NamedTuple):
    """The facts that a caller needs about one method."""

    signature: CallSignature
    is_generator: bool = False
    options: Mapping[str, Any] = {}
    """The options of `@ray.method`, which have not been checked."""


def list_method_names(cls: type) -> list[str]:
    """Return the names of the methods that can be called remotely, private ones included."""
    names = []
    for name in dir(cls):
        if name in _METHODS_NEVER_CALLED_REMOTELY or name in _ANNOTATION_ATTRIBUTES:
            continue
        if _is_method(getattr(cls, name, None)):
            names.append(name)
    return names


def find_instance_methods(cls: type) -> dict[str, Callable[..., Any]]:
    """Return the functions of `cls` that take `self`, by name.

    As in Ray, a remote call runs these, even if the object has an attribute of the same name.
    """
    attributes = {name: inspect.getattr_static(cls, name) for name in list_method_names(cls)}
    return {name: value for name, value in attributes.items() if inspect.isfunction(value)}


def has_async_methods(cls: type) -> bool:
    """Return whether `cls` makes an async actor. One `async def` is enough for that."""
    methods = [getattr(cls, name) for name in ["__init__", *list_method_names(cls)]]
    return any(map(inspect.iscoroutinefunction, methods)) or any(
        map(inspect.isasyncgenfunction, methods)
    )


def outline_constructor(cls: Any) -> CallSignature:
    """Return the parameters of the constructor of `cls`."""
    if cls.__init__ is object.__init__ and cls.__new__ is object.__new__:
        return CallSignature([])
    return CallSignature.from_function(cls.__init__, skips_first=True)


def outline_methods(cls: type) -> dict[str, MethodOutline]:
    """Describe the methods of an actor of `cls`, with those that every actor has."""
    outlines = {}
    for name in list_method_names(cls):
        method = getattr(cls, name)
        # A class method is bound already, and a static one has no `self`.
        is_static = isinstance(inspect.getattr_static(cls, name), staticmethod)
        takes_self = not is_static and not inspect.ismethod(method)
        signature = CallSignature.from_function(method, skips_first=takes_self)
        is_generator = find_generator_function(method) is not None
        options = getattr(method, OPTIONS_ATTRIBUTE, {})
        outlines[name] = MethodOutline(signature, is_generator, options)
    for name, function in BUILTIN_METHODS.items():
        outlines[name] = MethodOutline(CallSignature.from_function(function, skips_first=True))
    return outlines


def _is_method(attribute: object) -> bool:
    is_compiled = type(attribute).__name__ == "cython_function_or_method"
    return is_compiled or inspect.isfunction(attribute) or inspect.ismethod(attribute)


def _answer_ready(instance: object) -> bool:
    """Return True. That the call is answered shows that the constructor has returned."""
    return True


def _call_with_instance(instance: object, fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a function of the caller's with the actor's object as its first argument."""
    return fn(instance, *args, **kwargs)


def _terminate(instance: object) -> NoReturn:
    """End the actor for good, as `exit_actor` does."""
    raise SystemExit(0)


BUILTIN_METHODS: dict[str, Callable[..., Any]] = {
    READY_METHOD: _answer_ready,
    CALL_METHOD: _call_with_instance,
    TERMINATE_METHOD: _terminate,
}
"""The methods that every actor has, as functions that take its object."""
