"""Put the package that stands in for `ray` first on an import path, and say that it is in use.

Hosts may have this package installed in different places, so each finds the folder for itself.

A launch script may change `PATH`, `PYTHONPATH` and the Python. So the command `as_ray/bin/ray`
finds the agent's Python by a variable, and our `ray` finds `runtime` by its own place. If
`PYTHONPATH` has lost our folder, only `REAL_RAY_VARIABLE` tells the user. That was tried with Ray
2.60, and a Ray that drops the variable would start unnoticed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from runtime.base import pythons
from runtime.base.version import VERSION

_PACKAGE_FOLDER = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))

FOLDER = os.path.join(_PACKAGE_FOLDER, "as_ray", "import-path")
"""The folder that holds the package `ray` and nothing else."""

COMMAND_FOLDER = os.path.join(_PACKAGE_FOLDER, "as_ray", "bin")
"""The folder that holds the command `ray` and nothing else."""

JOB_VARIABLE = "RUNTIME_PROVIDES_RAY"
"""The variable that marks the workers which get our `ray` from their job, and their children."""

PYTHON_VARIABLE = "RUNTIME_JOB_PYTHON"
"""In those workers, the path of the job's Python on their host."""

PACKAGES_VARIABLE = "RUNTIME_JOB_PACKAGES"
"""In those workers, the `pythons.describe_packages` of that Python."""

REAL_RAY_VARIABLE = "RAY_LOG_MONITOR_MAX_OPEN_FILES"
"""Real Ray passes this variable to `int` while it is imported, so a text in it stops the import.

Nothing of ours runs in a program whose script has replaced PYTHONPATH. Only this can tell the user.
To use real Ray in a job on purpose, a script replaces PYTHONPATH and unsets this variable.
"""

_REAL_RAY_MESSAGE = (
    "peer-runtime has stopped the import of real Ray in a job of --as-ray. PYTHONPATH has lost our "
    "ray: where the script sets it, write PYTHONPATH=$PYTHONPATH:FOLDER"
)
"""The error of `int` shows at most 200 characters."""

DRIVER_ROLE = "driver"
"""The role that runs the program of `launch --as-ray`."""

ANNOUNCEMENT = f"runtime: `ray` is not Ray here, but peer-runtime {VERSION} in its place\n"


def prepend_to_python_path(python_path: str | None, first: str = FOLDER) -> str:
    """Return a value for PYTHONPATH that has the folder `first`, and then `python_path`."""
    folders = python_path.split(os.pathsep) if python_path else []
    other_folders = [folder for folder in folders if folder != first]
    return os.pathsep.join([first, *other_folders])


def make_worker_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that give our `ray` to a worker of this host, whose others are `env`."""
    variables = {
        "PYTHONPATH": prepend_to_python_path(env.get("PYTHONPATH")),
        PYTHON_VARIABLE: sys.executable,
        PACKAGES_VARIABLE: pythons.describe_packages(),
        REAL_RAY_VARIABLE: _REAL_RAY_MESSAGE,
    }
    if env.get("RUNTIME_ROLE") == DRIVER_ROLE:
        variables["PATH"] = os.pathsep.join([COMMAND_FOLDER, env.get("PATH", os.defpath)])
    return variables


def activate(working_dir: str | None = None) -> None:
    """Make this process and its children import our `ray`, and then from `working_dir`."""
    if working_dir is not None:
        _put_first(working_dir)
    _put_first(FOLDER)
    os.environ[JOB_VARIABLE] = "1"


def _put_first(folder: str) -> None:
    other_folders = [other for other in sys.path if other != folder]
    sys.path[:] = [folder, *other_folders]
    os.environ["PYTHONPATH"] = prepend_to_python_path(os.environ.get("PYTHONPATH"), folder)


def announce_outside_of_jobs() -> None:
    """Print the `ANNOUNCEMENT`, unless whoever has started this process's job has printed it."""
    if JOB_VARIABLE not in os.environ and sys.stderr is not None:
        sys.stderr.write(ANNOUNCEMENT)
