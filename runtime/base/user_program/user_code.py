"""Tell the user's own files from those of Python, of installed libraries and of this package.

Only the path decides, and no file is opened. So the answer is the same in a worker and in its
agent, and also for code that has arrived by value from a file on another host.
"""

from __future__ import annotations

import os
import re

from runtime.base.user_program.program import PACKAGE_FOLDER

_INSTALLED_FILE_PATTERN = r".*/(?:site|dist)-packages/(?P<package>[^/.]+)"
_STANDARD_LIBRARY_PATTERN = r".*/lib(?:64)?/python3\.?\d+t?(?:/|\.zip/)"
_TYPED_CODE_PREFIXES = ("<ipython-input-", "<python-input-", "<stdin>")
"""How the names of cells and of interactive input begin. Other names in "<>" are generated code."""
_GENERATED_FOLDER_PREFIX = "/torchinductor_"
"""How the folder begins in which `torch.compile` keeps the code that it has generated."""


def is_user_file(path: str, entry_target: str = "") -> bool:
    """Return whether `path`, the file name of a stack frame, is the user's own code.

    Scripts, notebooks' cells and editable installs are. An installed package is only if the
    worker's entry lies in it. `entry_target` is that entry's `target`.
    """
    if not path or path.startswith("<"):
        return path.startswith(_TYPED_CODE_PREFIXES)
    if path.startswith(PACKAGE_FOLDER) or _GENERATED_FOLDER_PREFIX in path:
        return False
    installed_package = _find_installed_package(path)
    if installed_package is not None:
        return installed_package == _find_entry_package(entry_target)
    is_in_own_python = path.startswith(os.path.dirname(os.__file__) + os.sep)
    return not is_in_own_python and re.match(_STANDARD_LIBRARY_PATTERN, path) is None


def is_library_file(path: str) -> bool:
    """Return whether `path` lies in an installed package other than this one."""
    return not path.startswith(PACKAGE_FOLDER) and _find_installed_package(path) is not None


def _find_installed_package(path: str) -> str | None:
    """Return the top-level package or module of an installed file, or None for any other file."""
    match = re.match(_INSTALLED_FILE_PATTERN, path)
    return match["package"] if match else None


def _find_entry_package(target: str) -> str | None:
    """Return the top-level package of an entry: a script's path, "pkg.mod" or "pkg.mod:obj"."""
    if "/" in target:
        return _find_installed_package(target)
    module_name = target.partition(":")[0]
    return module_name.partition(".")[0]
