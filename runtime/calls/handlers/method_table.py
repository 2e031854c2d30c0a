"""Keep the table of the methods that a process exposes, in which incoming calls are looked up.

Its errors say what exists, what was probably meant, and which signature the arguments did not fit.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from runtime.base.annotations import read_signature
from runtime.calls.handlers.time_limit import limit_time
from runtime.calls.method import (
    RpcOptions,
    get_qualified_name,
    get_rpc_options,
    is_internal,
    is_redefinition,
    returns_coroutine,
)
from runtime.errors import ArgumentError, MisuseError, NotExposedError, join_names, suggest_name

_MAX_LISTED_METHODS = 40
"""The error for an unknown method lists at most this many known ones."""


class ExportedMethod(msgspec.Struct, frozen=True):
    """One exposed method: its handler, and how that is run."""

    name: str
    function: Callable[..., Any]
    is_async: bool
    options: RpcOptions
    raw: bool = False
    """True if the handler gets its arguments as one `Encoded`, and may return an `Encoded`.

    A sync one on the peer loop may also return an asyncio future of an `Encoded`.
    """
    is_generator: bool = False
    original: Callable[..., Any] | None = None
    """The function that was exported. With a `kill_after`, `function` is a wrapper around it."""


class MethodTable:
    """The methods that a process exposes, by name. `owner` is the actor's name, for messages."""

    def __init__(self, owner: str) -> None:
        self.owner = owner
        self._methods: dict[str, ExportedMethod] = {}

    def add(
        self,
        name: str,
        function: Callable[..., Any],
        *,
        concurrency: int | None = None,
        pickle: bool | None = None,
        raw: bool = False,
        options: RpcOptions | None = None,
    ) -> ExportedMethod:
        """Expose `function` as `name`. Any thread may call this.

        Settings that are not given come from `options`, which default to the function's own `@rpc`.
        Adding the same function under the same name again changes nothing. Raise `MisuseError` if
        the name belongs to another function, or if `function` cannot be exposed.
        """
        if not isinstance(name, str) or not name:
            raise MisuseError(
                f"{name!r} cannot be a method's name: give a string that is not empty"
            )
        if not callable(function):
            raise MisuseError(f"{name!r} cannot be exported: {function!r} is not callable")
        existing = self._methods.get(name)
        if existing is not None and not is_redefinition(function, existing.function):
            if existing.original == function:
                return existing
            raise MisuseError(
                f"{self.owner} exposes {name!r} already, as "
                f"{get_qualified_name(existing.function)}; "
                f"{get_qualified_name(function)} needs another name"
            )

        options = options or get_rpc_options(function) or RpcOptions(name)
        if concurrency is not None:
            options = options._replace(concurrency=concurrency)
        if pickle is not None:
            options = options._replace(pickle=pickle)
        if is_internal(name):
            options = options._replace(on_peer_loop=True, is_users=False)
        handler = function
        if options.kill_after is not None:
            handler = limit_time(name, function, options.kill_after)
        is_async_generator = inspect.isasyncgenfunction(function)
        method = ExportedMethod(
            name=name,
            function=handler,
            is_async=is_async_generator or returns_coroutine(function),
            options=options,
            raw=raw,
            is_generator=is_async_generator or inspect.isgeneratorfunction(function),
            original=function,
        )
        self._methods[name] = method
        return method

    def remove(self, name: str) -> None:
        """Stop exposing `name`."""
        self._methods.pop(name, None)

    def find(self, name: str) -> ExportedMethod:
        """Return the method `name`, or raise a `NotExposedError` that lists the exposed ones."""
        try:
            return self._methods[name]
        except KeyError:
            raise self._build_not_exposed_error(name) from None

    def list_names(self) -> list[str]:
        """Return the sorted names of the user's methods, without the runtime's own."""
        return sorted(name for name in self._methods if not is_internal(name))

    def _build_not_exposed_error(self, name: str) -> NotExposedError:
        """Build the error for an unknown method, with the name that was probably meant."""
        names = self.list_names()
        listing = join_names(names, _MAX_LISTED_METHODS) if names else "nothing yet"
        return NotExposedError(
            f"{self.owner} exposes no method {name!r}{suggest_name(name, names, quoted=True)}; "
            f"it exposes {listing}. Mark a function with @rpc to expose it",
            names,
        )


def find_argument_error(
    owner: str, method: ExportedMethod, args: Iterable[Any], kwargs: dict[str, Any]
) -> ArgumentError | None:
    """Return the error for arguments that do not fit the method's signature, or None if they do."""
    try:
        signature = read_signature(method.function)
    except (TypeError, ValueError):
        # A builtin may have no signature to check. Its TypeError then counts as the handler's own.
        return None
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        return ArgumentError(
            f"{owner}.{method.name}(): {error}; its signature is {method.name}{signature}"
        )
    return None
