"""Check a `runtime_env`, merge it with the inherited one, and turn it into variables."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any, NamedTuple

from runtime.as_ray.refusals import refuse

_INSTALL_ADVICE = "install the packages on every host, or name another Python with py_executable"
_COPY_ADVICE = "keep the code on a shared disk, or copy it with `peer-runtime launch --sync DIR`"
_ADVICE_BY_KEY = {
    "pip": _INSTALL_ADVICE,
    "uv": _INSTALL_ADVICE,
    "conda": _INSTALL_ADVICE,
    "py_modules": _COPY_ADVICE,
    "working_dir": f"actors start in their maker's directory; {_COPY_ADVICE}",
    "nsight": "start the profiler through py_executable, as in 'nsys profile python'",
}


class RuntimeEnvDict(dict[str, Any]):
    """A `runtime_env` as programs see it, under the name `ray.runtime_env.RuntimeEnv`."""

    def to_dict(self) -> dict[str, Any]:
        """Return a plain dict that shares nothing with this one."""
        return copy.deepcopy(dict(self))


class RuntimeEnv(NamedTuple):
    """The supported parts of a `runtime_env`."""

    env_vars: Mapping[str, str] = {}
    py_executable: str | None = None
    """The command line that starts Python, or None for the job's own Python."""

    def merge(self, runtime_env: Mapping[str, Any] | None) -> RuntimeEnv:
        """Return this environment, overridden by the user's `runtime_env`.

        Raise `UnsupportedError` if that asks for anything but variables and another Python.
        """
        if runtime_env is None:
            return self
        check_types(runtime_env)
        for key, value in runtime_env.items():
            if key not in self._fields and value:
                advice = _ADVICE_BY_KEY.get(key, "leave it out; env_vars and py_executable work")
                refuse(f"runtime_env[{key!r}]", advice)
        return RuntimeEnv(
            env_vars={**self.env_vars, **(runtime_env.get("env_vars") or {})},
            py_executable=runtime_env.get("py_executable") or self.py_executable,
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the parts that are set, as a user writes them."""
        parts = {"env_vars": dict(self.env_vars), "py_executable": self.py_executable}
        return {key: value for key, value in parts.items() if value}


def check_types(runtime_env: object) -> None:
    """Raise `TypeError` if a supported part of `runtime_env` has a value of the wrong type."""
    if not isinstance(runtime_env, Mapping):
        raise TypeError(f"runtime_env must be a dict, not {runtime_env!r:.80}")
    if not isinstance(runtime_env.get("py_executable"), str | None):
        raise TypeError("runtime_env['py_executable'] must be a command line, as one text")
    variables = runtime_env.get("env_vars") or {}
    if not isinstance(variables, Mapping):
        raise TypeError(f"runtime_env['env_vars'] must be a dict, not {variables!r:.80}")
    for name, value in variables.items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise TypeError(
                f"runtime_env['env_vars'] must have texts as names and values, not {name!r}: "
                f"{value!r:.80}"
            )
