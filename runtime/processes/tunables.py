"""Tell the C library of workers to back large allocations with huge pages.

That doubles the speed of large messages, and changes nothing on a system without huge pages. Only
the dynamic loader reads the setting, so a zygote must be started with it, too.
"""

from __future__ import annotations

from collections.abc import Mapping

NAME = "GLIBC_TUNABLES"

NUMA_BINDING_VARIABLE = "RUNTIME_NUMA_BINDING"
"""The variable in which the mode of `--numa-binding` reaches the workers (`numa.py`)."""

READ_AT_START = ("PYTHON", "LD_", "MALLOC_", NAME)
"""The prefixes of variables that only take effect when the loader and the interpreter start."""

_HUGE_PAGES_TUNABLE = "glibc.malloc.hugetlb"


def make_tunables(env: Mapping[str, str]) -> dict[str, str]:
    """Return a GLIBC_TUNABLES variable that has the settings in `env`, and turns huge pages on
    unless `env` has a setting for them.
    """
    settings = [setting for setting in env.get(NAME, "").split(":") if setting]
    if any(setting.partition("=")[0] == _HUGE_PAGES_TUNABLE for setting in settings):
        return {NAME: env[NAME]}
    return {NAME: ":".join([*settings, f"{_HUGE_PAGES_TUNABLE}=1"])}


def make_zygote_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that an agent is started with, so that its fork can be a zygote."""
    # Only at the interpreter's start does this make the C library's printf unbuffered, too.
    return {**make_tunables(env), "PYTHONUNBUFFERED": "1"}
