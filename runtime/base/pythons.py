"""Let another Python take part in a job, although peer-runtime is not installed in it.

The *job's Python* is the one that runs a host's agent. A role or a Ray program may run in another.
If both have the same version, that one *borrows* the packages that it lacks.
"""

from __future__ import annotations

import importlib.util
import itertools
import os
import sys
from collections.abc import Sequence

OWN_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
"""The folder that contains the package."""

PACKAGE_FOLDER_NAMES = ("site-packages", "dist-packages")
_DISTRIBUTION_BY_NEEDED_MODULE = {
    "cloudpickle": "cloudpickle",
    "msgpack": "msgpack",
    "msgspec": "msgspec",
    "psutil": "psutil",
    "zmq": "pyzmq",
}
"""The packages that a process needs to make and answer calls, by the names of their modules."""
_UV_OPTIONS_WITH_PATH = ("-p", "--python", "--project", "--directory")
"""The value of these options may end in "python", without being the program to run."""

borrowed_folders: list[str] = []
"""The folders of the job's Python that `borrow_packages` has added to `sys.path`."""


def split_command(python: str) -> list[str]:
    """Return the words of a role's `python`, which is a path or a command such as "uv run"."""
    import shlex  # Imported late, since most workers never call this function.

    if os.path.isfile(python):
        return [python]  # A path may have spaces.
    try:
        words = shlex.split(python) or [python]
    except ValueError:
        # The text is neither a file nor a valid command line. Treat it as a path, so that starting
        # it fails with "not found".
        return [python]

    # Name the interpreter explicitly. `uv run` itself has no option `-c`, and if it were given a
    # script of ours, it would choose that script's project.
    if _is_uv_run_without_python(words):
        words.append("python")
    return words


def _is_uv_run_without_python(words: Sequence[str]) -> bool:
    names = [os.path.basename(word) for word in words]
    if "uv" not in names or "run" not in names:
        return False
    for previous, word in itertools.pairwise(words):
        is_python = os.path.basename(word).rstrip("0123456789.") == "python"
        is_option = word.startswith("-") or previous in _UV_OPTIONS_WITH_PATH
        if is_python and not is_option:
            return False
    return True


def describe_packages() -> str:
    """Return this Python's version and the folders of its packages, for `borrow_packages`."""
    folders = [folder for folder in sys.path if os.path.basename(folder) in PACKAGE_FOLDER_NAMES]
    return os.pathsep.join([OWN_VERSION, *folders])


def borrow_packages(description: str) -> None:
    """Put the packages of the Python that has made `description` behind this one's own."""
    version, *folders = description.split(os.pathsep)
    if version != OWN_VERSION:
        # Borrow no folders: compiled modules of another Python version may not load.
        folders = []
    for folder in folders:
        if folder not in sys.path:
            sys.path.append(folder)
            borrowed_folders.append(folder)

    is_checkout = os.path.basename(ROOT) not in PACKAGE_FOLDER_NAMES
    if ROOT not in sys.path and (is_checkout or version == OWN_VERSION):
        sys.path.append(ROOT)


def check_needed_modules() -> None:
    """Raise `ModuleNotFoundError`, and say what to add, if this Python cannot make calls."""
    unimported = [name for name in _DISTRIBUTION_BY_NEEDED_MODULE if name not in sys.modules]
    missing = [name for name in unimported if importlib.util.find_spec(name) is None]
    if not missing:
        return
    distributions = [_DISTRIBUTION_BY_NEEDED_MODULE[name] for name in missing]
    raise ModuleNotFoundError(
        f"No module named {missing[0]!r} in {sys.executable}, which can borrow packages only from "
        f"a job that also runs on Python {OWN_VERSION}. Add them with `pip install "
        f"{' '.join(distributions)}` or `uv run --with {','.join(distributions)}`, or install "
        f"peer-runtime for Python {OWN_VERSION} and launch the job with that",
        name=missing[0],
    )
