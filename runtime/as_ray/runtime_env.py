"""Check a `runtime_env`, merge it with the inherited one, and turn it into variables."""

from __future__ import annotations

import copy
import json
import os
from collections.abc import Mapping
from typing import Any, NamedTuple

from runtime.as_ray.refusals import refuse

SUBMITTED_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""As in Ray, `ray job submit` leaves its `runtime_env` here for the program's `init`."""

_KEYS_WITHOUT_EFFECT = ("excludes", "config")
"""These tune how Ray copies the `working_dir` and installs packages. Neither happens here."""

_INSTALL_ADVICE = "install the packages on every host, or name another Python with py_executable"
_COPY_ADVICE = "keep the code on a shared disk, or copy it with `peer-runtime launch --sync DIR`"
_ADVICE_BY_KEY = {
    "pip": _INSTALL_ADVICE,
    "uv": _INSTALL_ADVICE,
    "conda": _INSTALL_ADVICE,
    "py_modules": _COPY_ADVICE,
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
    working_dir: str | None = None
    """The absolute path of the folder to start in and to import from, or None for the maker's."""

    def merge(self, runtime_env: Mapping[str, Any] | None) -> RuntimeEnv:
        """Return this environment, overridden by the user's `runtime_env`.

        Raise `UnsupportedError` if that asks for anything but the fields of this class.
        """
        if runtime_env is None:
            return self
        check_types(runtime_env)
        for key, value in runtime_env.items():
            if value and key not in (*self._fields, *_KEYS_WITHOUT_EFFECT):
                advice = _ADVICE_BY_KEY.get(key, "leave it out; env_vars and py_executable work")
                refuse(f"runtime_env[{key!r}]", advice)
        working_dir = runtime_env.get("working_dir")
        return RuntimeEnv(
            env_vars={**self.env_vars, **(runtime_env.get("env_vars") or {})},
            py_executable=runtime_env.get("py_executable") or self.py_executable,
            working_dir=_locate_working_dir(working_dir) if working_dir else self.working_dir,
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the parts that are set, as a user writes them."""
        parts = self._asdict() | {"env_vars": dict(self.env_vars)}
        return {key: value for key, value in parts.items() if value}


def read_submitted() -> RuntimeEnv:
    """Return the `runtime_env` of the `ray job submit` that has started this program, if any."""
    job_config = json.loads(os.environ.get(SUBMITTED_VARIABLE, "{}"))
    return RuntimeEnv().merge(job_config.get("runtime_env"))


def _locate_working_dir(working_dir: str | os.PathLike[str]) -> str:
    """Return the absolute path of a `working_dir`. Refuse one that would have to be unpacked."""
    path = os.fspath(working_dir)
    if "://" in path or os.path.isfile(path):
        refuse(f"a working_dir that is no local folder ({path})", _COPY_ADVICE)
    if not os.path.isdir(path):
        raise ValueError(f"runtime_env['working_dir']: no such directory: {path}")
    return os.path.abspath(path)


def check_types(runtime_env: object) -> None:
    """Raise `TypeError` if a supported part of `runtime_env` has a value of the wrong type."""
    if not isinstance(runtime_env, Mapping):
        raise TypeError(f"runtime_env must be a dict, not {runtime_env!r:.80}")
    if not isinstance(runtime_env.get("py_executable"), str | None):
        raise TypeError("runtime_env['py_executable'] must be a command line, as one text")
    if not isinstance(runtime_env.get("working_dir"), str | os.PathLike | None):
        raise TypeError("runtime_env['working_dir'] must be the path of a folder")
    variables = runtime_env.get("env_vars") or {}
    if not isinstance(variables, Mapping):
        raise TypeError(f"runtime_env['env_vars'] must be a dict, not {variables!r:.80}")
    for name, value in variables.items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise TypeError(
                f"runtime_env['env_vars'] must have texts as names and values, not {name!r}: "
                f"{value!r:.80}"
            )
