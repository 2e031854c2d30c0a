"""Send a program's OmegaConf resolvers along with the values that use them."""

from __future__ import annotations

import functools
import importlib
import re
from collections.abc import Callable
from typing import Any

from runtime.base.private_names import Feature

_RESOLVER_CALL_PATTERN = re.compile(r"\$\{\s*([\w.-]+)\s*:")

_SENDING = Feature(
    "sending resolvers along with a config",
    "omegaconf",
    "call OmegaConf.resolve(config) first, or register the resolvers in the worker",
)

_received_resolvers: dict[str, Any] = {}
"""The resolvers that have arrived, by name."""


@functools.lru_cache(maxsize=1024)
def is_omegaconf_node_type(kind: type) -> bool:
    """Return whether objects of `kind` are parts of an OmegaConf config."""
    return any(
        base.__module__ == "omegaconf.base" and base.__name__ == "Node" for base in kind.__mro__
    )


def find_used_resolvers(node: Any) -> dict[str, Any]:
    """Return the resolvers that a node of a config calls, without OmegaConf's own."""
    # A value node keeps its text in `_val`, and a container node in `_content`.
    if "_val" not in vars(node) and "_content" not in vars(node):
        _SENDING.say_off(f"has no {type(node).__name__}._val or _content")
    text = vars(node).get("_val", vars(node).get("_content"))
    if not isinstance(text, str):
        return {}
    if not _SENDING.finds("omegaconf.basecontainer", "BaseContainer._resolvers"):
        return {}
    registry = _get_registry()
    names = [name for name in _RESOLVER_CALL_PATTERN.findall(text) if not name.startswith("oc.")]
    return {name: registry[name] for name in names if name in registry}


def make_node(resolvers: dict[str, Any], make: Callable[..., Any], arguments: Any) -> Any:
    """Create an empty OmegaConf node during unpickling, after registering those of `resolvers` that
    this process has not defined itself.
    """
    registry = _get_registry()
    for name, resolver in resolvers.items():
        if registry.get(name) in (None, _received_resolvers.get(name)):
            if not _received_resolvers:
                _let_own_resolvers_win()
            _received_resolvers[name] = resolver
            registry[name] = resolver
    return make(*arguments)


def _get_registry() -> dict[str, Any]:
    """Return OmegaConf's resolvers by name. `clear_resolvers` replaces this dict."""
    container = importlib.import_module("omegaconf.basecontainer").BaseContainer
    registry: dict[str, Any] = container._resolvers
    return registry


def _is_received(name: str) -> bool:
    """Return whether the resolver that is registered as `name` has come from another process."""
    return name in _received_resolvers and _get_registry().get(name) is _received_resolvers[name]


def _let_own_resolvers_win() -> None:
    """Let a worker still register the name of a resolver that it has received.

    OmegaConf refuses a name that it has, and a config often arrives before the constructor runs.
    """
    omega_conf = importlib.import_module("omegaconf").OmegaConf
    has_any_resolver = omega_conf.has_resolver
    # `legacy_register_resolver` is deprecated, so a later version may lack it.
    register_unknown_name: Any = getattr(omega_conf, "legacy_register_resolver", None)

    def has_resolver(name: str) -> bool:
        return has_any_resolver(name) and not _is_received(name)

    # Patch `legacy_register_resolver` too, since it does not check through `has_resolver`. In
    # OmegaConf 2.3, `register_resolver` calls it.
    def legacy_register_resolver(name: str, resolver: Any) -> None:
        if _is_received(name):
            del _get_registry()[name]
        register_unknown_name(name, resolver)

    omega_conf.has_resolver = staticmethod(has_resolver)
    if register_unknown_name is not None:
        omega_conf.legacy_register_resolver = staticmethod(legacy_register_resolver)
