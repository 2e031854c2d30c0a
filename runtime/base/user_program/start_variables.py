"""Find out which environment variables were set, changed or deleted since a worker's start.

A shell script exports variables, and then starts the Python program, which cannot tell them from
those that its host has given to the script. So the script's worker gets one more variable, with a
checksum of each of the others.
"""

from __future__ import annotations

import json
import os
import zlib
from collections.abc import Mapping
from typing import NamedTuple

CHECKSUMS_VARIABLE = "RUNTIME_START_CHECKSUMS"

VariableChanges = Mapping[str, str | None]
"""The new value of each variable that has changed, or None for one that was deleted."""

_SHELL_VARIABLES = ("_", "OLDPWD", "PWD", "SHLVL")
"""A shell sets these by itself, and they are true only of its own children."""


class HostAddress(NamedTuple):
    """The value of a variable such as VLLM_HOST_IP, which only the workers on `host` get."""

    value: str
    host: str


PassedChanges = Mapping[str, str | HostAddress | None]
"""The `VariableChanges` that a program passes on to the roles that it adds."""


def find_changes(before: Mapping[str, str], now: Mapping[str, str]) -> dict[str, str | None]:
    """Return the `VariableChanges` that lead from the environment `before` to that of `now`."""
    return {name: now.get(name) for name in {*before, *now} if before.get(name) != now.get(name)}


def apply_changes(env: Mapping[str, str], changes: VariableChanges) -> dict[str, str]:
    """Return `env` as it is after `changes`."""
    changed_env = {**env, **changes}
    return {name: value for name, value in changed_env.items() if value is not None}


def make_checksums(env: Mapping[str, str]) -> str:
    """Return the value of `CHECKSUMS_VARIABLE` for a worker that starts with `env`."""
    return json.dumps(_compute_checksums(env))


def find_changes_by_checksums(env: Mapping[str, str]) -> dict[str, str | None]:
    """Return how `env` differs from what its worker has started with. Without checksums, `{}`."""
    if CHECKSUMS_VARIABLE not in env:
        return {}
    changed_names = find_changes(json.loads(env[CHECKSUMS_VARIABLE]), _compute_checksums(env))
    ignored_names = {CHECKSUMS_VARIABLE, *_SHELL_VARIABLES}
    return {name: env.get(name) for name in changed_names if name not in ignored_names}


def _compute_checksums(env: Mapping[str, str]) -> dict[str, str]:
    return {name: f"{zlib.crc32(os.fsencode(value)):x}" for name, value in env.items()}
