"""Put the package that stands in for `ray` first on an import path, and say that it is in use.

Hosts may have this package installed in different places, so each finds the folder for itself.
"""

from __future__ import annotations

import os
import sys

from runtime.base.version import VERSION

_PACKAGE_FOLDER = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))

FOLDER = os.path.join(_PACKAGE_FOLDER, "as_ray", "import-path")
"""The folder that holds the package `ray` and nothing else."""

JOB_VARIABLE = "RUNTIME_PROVIDES_RAY"
"""The variable that marks the workers which get our `ray` from their job, and their children."""

DRIVER_ROLE = "driver"
"""The role that runs the program of `launch --as-ray`."""

ANNOUNCEMENT = f"runtime: `ray` is not Ray here, but peer-runtime {VERSION} in its place\n"


def prepend_to_python_path(python_path: str | None) -> str:
    """Return a value for PYTHONPATH that has `FOLDER` first, and then `python_path`."""
    folders = python_path.split(os.pathsep) if python_path else []
    other_folders = [folder for folder in folders if folder != FOLDER]
    return os.pathsep.join([FOLDER, *other_folders])


def activate() -> None:
    """Make this process and its children import our `ray`."""
    other_folders = [folder for folder in sys.path if folder != FOLDER]
    sys.path[:] = [FOLDER, *other_folders]
    os.environ["PYTHONPATH"] = prepend_to_python_path(os.environ.get("PYTHONPATH"))
    os.environ[JOB_VARIABLE] = "1"


def announce_outside_of_jobs() -> None:
    """Print the `ANNOUNCEMENT`, unless whoever has started this process's job has printed it."""
    if JOB_VARIABLE not in os.environ and sys.stderr is not None:
        sys.stderr.write(ANNOUNCEMENT)
