"""Let type checkers match a call's arguments with its handler, and know the result.

The decorators change nothing at run time. They give several methods the same overloads: for a
name or a stub, which is not checked, and for a method or a function, each async or plain.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Literal, ParamSpec, Protocol, TypeVar, cast, overload

from runtime.calls.future import Future
from runtime.calls.method import StubBase

P = ParamSpec("P")
R = TypeVar("R")
ResultT = TypeVar("ResultT", covariant=True)

_Async = Coroutine[Any, Any, R]


class _Method(Protocol[P, ResultT]):
    """A method that is taken from its class. The name `self` tells it from a function."""

    def __call__(_method, self: Any, *args: P.args, **kwargs: P.kwargs) -> ResultT: ...


class CallOne(Protocol):
    """The type of a method that calls one member."""

    @overload
    def __call__(self, method: str | StubBase, /, *args: Any, **kwargs: Any) -> Future[Any]: ...
    @overload
    def __call__(
        self, method: _Method[P, _Async[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]: ...
    @overload
    def __call__(
        self, method: _Method[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]: ...
    @overload
    def __call__(
        self, method: Callable[P, _Async[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]: ...
    @overload
    def __call__(
        self, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]: ...


class CallAll(Protocol):
    """The type of a method that calls all members."""

    @overload
    def __call__(
        self, method: str | StubBase, /, *args: Any, **kwargs: Any
    ) -> Future[list[Any]]: ...
    @overload
    def __call__(
        self, method: _Method[P, _Async[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[list[R]]: ...
    @overload
    def __call__(
        self, method: _Method[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[list[R]]: ...
    @overload
    def __call__(
        self, method: Callable[P, _Async[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[list[R]]: ...
    @overload
    def __call__(
        self, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[list[R]]: ...
    @overload
    def __call__(
        self, method: Callable[..., Any], /, *args: Any, _scatter: Literal[True], **kwargs: Any
    ) -> Future[list[Any]]: ...


def calls_one(method: Callable[..., Future[Any]]) -> CallOne:
    return cast(CallOne, method)


def calls_all(method: Callable[..., Future[list[Any]]]) -> CallAll:
    return cast(CallAll, method)
