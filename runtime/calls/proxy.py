"""An object over there, called like one here: `proxy.method(...)` for every `@rpc` method of its class.

Plain methods block until the answer is there; `async def` methods give a future to await, generators a
stream to iterate. The class is only looked at for its methods: it is never constructed here.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from typing import Any, TypeVar, cast

from runtime.calls import context
from runtime.calls.actor import RoleActor
from runtime.calls.endpoint import Endpoint
from runtime.calls.method import find_rpc_methods
from runtime.errors import MisuseError, NotExposedError, suggest_name
from runtime.job import ActorInfo

C = TypeVar("C")


class UserRpcProxy:
    """Made by `create_rpc_proxy`."""

    def __init__(
        self, actor: RoleActor, namespace: str | None, cls: type, endpoint: Endpoint
    ) -> None:
        methods = find_rpc_methods(cls)
        if not methods:
            raise MisuseError(f"{cls.__qualname__} has no method marked with @rpc")
        self._actor, self._namespace, self._cls, self._endpoint = actor, namespace, cls, endpoint
        # In the instance's own dict, so that a user's method named like one of ours wins.
        for attribute, method in methods.items():
            name = f"{namespace}.{method.name}" if namespace else method.name
            self.__dict__[attribute] = self._method(getattr(cls, attribute), name)

    def options(
        self, *, timeout: float | None = None, retry: int = 0, idempotent: bool = False
    ) -> UserRpcProxy:
        """The same object, called with a deadline of `timeout` seconds; see `RoleActor.options`."""
        actor = self._actor.options(timeout=timeout, retry=retry, idempotent=idempotent)
        return UserRpcProxy(actor, self._namespace, self._cls, self._endpoint)

    def _method(self, function: Any, name: str) -> Callable[..., Any]:
        actor, mailbox = self._actor, self._endpoint.mailbox
        streams = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        waits = not inspect.iscoroutinefunction(function)

        def call(*args: Any, **kwargs: Any) -> Any:
            if streams:
                return actor.stream(name, *args, **kwargs)
            if waits:
                mailbox.refuse_blocking(f"{name}()", f"`await RoleActor.call({name!r}, ...)`")
            future = actor.call(name, *args, **kwargs)
            return future.result() if waits else future

        call.__name__ = name
        return call

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith("__"):
            raise AttributeError(attribute)
        names = sorted(find_rpc_methods(self._cls))
        raise NotExposedError(
            f"{self._cls.__qualname__}.{attribute} is not marked with @rpc"
            f"{suggest_name(attribute, names, quoted=True)}; marked are: {', '.join(names)}",
            names,
        )

    def __repr__(self) -> str:
        inner = f"{self._namespace}: " if self._namespace else ""
        return f"<proxy of {inner}{self._cls.__qualname__} in {self._actor.name}>"


def create_rpc_proxy(owner: str | RoleActor | ActorInfo, name: str | None, cls: type[C]) -> C:
    """The instance exported as `name` by `owner`: an actor's name ("actor-3"; "actor" is its rank 0),
    a `RoleActor` or an `ActorInfo`. `name` None or "": one exported without a name, as the entry class
    is. The result is a `UserRpcProxy`; it is typed as `cls`, whose methods it has.

    Raises `MisuseError` for an unknown owner, or a class without `@rpc` methods.
    """
    here = context.get_current()
    if isinstance(owner, RoleActor):
        actor = owner
    elif isinstance(owner, ActorInfo):
        actor = RoleActor(owner, here.endpoint)
    else:
        context.fetch_roles(re.sub(r"-\d+$", "", str(owner)))  # its role may be new
        actor = RoleActor(find_actor(here.directory, owner), here.endpoint)
    return cast(C, UserRpcProxy(actor, name, cls, here.endpoint))


def find_actor(directory: context.Directory, name: str) -> ActorInfo:
    """The planned actor of that name; a role's name means its rank 0. `MisuseError` listing all."""
    roles = directory.roles()
    if roles.get(name):
        return roles[name][0]
    known = {info.name: info for actors in roles.values() for info in actors}
    if name in known:
        return known[name]
    listed = ", ".join(list(known)[:40]) or "none"
    raise MisuseError(
        f"the job has no actor {name!r}{suggest_name(str(name), known, quoted=True)}; its actors are: {listed}"
    )


def export_rpc_method(name: str, func: Callable[..., Any]) -> None:
    """Let other processes call `func` as `name`. Again for the same function: nothing. Raises
    `MisuseError` when the name belongs to another one."""
    context.get_current().endpoint.export(name, func)


def export_rpc_instance(namespace: str | None, instance: object) -> None:
    """Let other processes call every `@rpc` method of `instance`, as "namespace.method" (or "method").
    Raises `MisuseError` as `export_rpc_method` does, and for an object without such methods."""
    context.get_current().endpoint.export_instance(namespace, instance)
