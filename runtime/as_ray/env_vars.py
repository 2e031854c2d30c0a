"""Expand the variables that are named in the values of `env_vars`, as in `"/opt/bin:${PATH}"`."""

from __future__ import annotations

import re
from collections.abc import Mapping

_NAMED_VARIABLE = re.compile(r"\$(?P<bare>\w+)|\$\{(?P<braced>[^}]*)\}", re.ASCII)
_UNSET_VARIABLE = re.compile(r"\$\{[A-Z0-9_]+\}")
"""Ray removes the name of an unset variable if it is written like this, and leaves it otherwise."""


def expand(env_vars: Mapping[str, str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return `env_vars` with the values of `environment` in place of `$NAME` and `${NAME}`.

    As in Ray, they are set in alphabetical order, and each sees those before it.
    """
    known = dict(environment)

    def look_up(match: re.Match[str]) -> str:
        return known.get(match["bare"] or match["braced"], match[0])

    for name in sorted(env_vars):
        value = _NAMED_VARIABLE.sub(look_up, env_vars[name])
        known[name] = _UNSET_VARIABLE.sub("", value)
    return {name: known[name] for name in env_vars}
