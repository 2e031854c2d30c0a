"""Let the descendants of a worker find out which variables were set after its start.

A shell script exports variables, and then starts the Python program, which cannot tell them from
those that its host has given to the script. So the worker gets one more variable, with a checksum
of each of the others.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping

CHECKSUMS_VARIABLE = "RUNTIME_START_CHECKSUMS"

_SHELL_VARIABLES = ("_", "OLDPWD", "PWD", "SHLVL")
"""A shell sets these by itself, and they are true only of its own children."""


def make_checksums(env: Mapping[str, str]) -> str:
    """Return the value of `CHECKSUMS_VARIABLE` for a worker that starts with `env`."""
    return ",".join(_make_checksum(name, value) for name, value in env.items())


def select_changed(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables of `env` that its worker did not start with. Without checksums, none."""
    if CHECKSUMS_VARIABLE not in env:
        return {}
    checksums = set(env[CHECKSUMS_VARIABLE].split(","))
    ignored_names = {CHECKSUMS_VARIABLE, *_SHELL_VARIABLES}
    return {
        name: value
        for name, value in env.items()
        if name not in ignored_names and _make_checksum(name, value) not in checksums
    }


def _make_checksum(name: str, value: str) -> str:
    assignment = os.fsencode(f"{name}={value}")
    return f"{zlib.crc32(assignment):x}"
