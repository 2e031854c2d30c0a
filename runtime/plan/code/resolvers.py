"""Send a program's OmegaConf resolvers along with the values that use them."""

from __future__ import annotations

import functools
import importlib
import logging
import re
import sys
from collections.abc import Callable
from typing import Any

log = logging.getLogger(__name__)

_RESOLVER_CALL_PATTERN = re.compile(r"\$\{\s*([\w.-]+)\s*:")

_received_resolvers: dict[str, Any] = {}
"""The resolvers that have arrived, by name."""


@functools.lru_cache(maxsize=1024)
def is_omegaconf_node_type(kind: type) -> bool:
    """Return whether objects of `kind` are parts of an OmegaConf config."""
    return any(
        base.__module__ == "omegaconf.base" and base.__name__ == "Node" for base in kind.__mro__
    )


@functools.cache
def warn_of_unsendable_resolver(name: str, reason: str) -> None:
    """Warn once that a config travels without one of its resolvers."""
    log.warning(
        "a config uses the OmegaConf resolver %r, which cannot be sent: %s. Call "
        "OmegaConf.resolve(config) first, or register the resolver in the worker",
        name,
        reason,
    )


def find_used_resolvers(node: Any) -> dict[str, Any]:
    """Return the resolvers that a node of a config calls, without OmegaConf's own."""
    text = vars(node).get("_val", vars(node).get("_content"))
    if not isinstance(text, str):
        return {}
    registry = sys.modules["omegaconf.basecontainer"].BaseContainer._resolvers
    names = [name for name in _RESOLVER_CALL_PATTERN.findall(text) if not name.startswith("oc.")]
    return {name: registry[name] for name in names if name in registry}


def make_node(resolvers: dict[str, Any], make: Callable[..., Any], arguments: Any) -> Any:
    """Create an empty OmegaConf node during unpickling, after registering those of `resolvers` that
    this process has not defined itself.
    """
    registry = importlib.import_module("omegaconf.basecontainer").BaseContainer._resolvers
    for name, resolver in resolvers.items():
        if registry.get(name) in (None, _received_resolvers.get(name)):
            if not _received_resolvers:
                _let_own_resolvers_win(registry)
            _received_resolvers[name] = resolver
            registry[name] = resolver
    return make(*arguments)


def _let_own_resolvers_win(registry: dict[str, Any]) -> None:
    """Hide received resolvers from `has_resolver`, so that a worker can still register the name.

    OmegaConf refuses a name that it has, and a config often arrives before the constructor runs.
    """
    omega_conf = importlib.import_module("omegaconf").OmegaConf
    has_any_resolver = omega_conf.has_resolver

    def has_resolver(name: str) -> bool:
        is_received = (
            name in _received_resolvers and registry.get(name) is _received_resolvers[name]
        )
        return has_any_resolver(name) and not is_received

    omega_conf.has_resolver = staticmethod(has_resolver)
