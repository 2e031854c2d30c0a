"""Find and read the source files of modules, without importing them."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder

_MAX_READ_CHARACTERS = 1 << 20


def find_module_files(module: str, path: Sequence[str], *, installed: bool = True) -> list[str]:
    """Return the files that importing `module` from `path` runs.

    There is one for each part of its name that is found, and it is "" for a part without a file.
    With `installed`, editable installs and built-in modules are found too.
    """
    files: list[str] = []
    for part in module.split("."):
        spec = PathFinder.find_spec(part, path)
        if spec is None and installed and not files:
            spec = _find_installed_module(part)
        if spec is None:
            break
        files.append(spec.origin or "")
        path = list(spec.submodule_search_locations or ())
    return files


def find_relative_module_files(module: str, importer: str) -> list[str]:
    """Return the files that an import such as "..model.loss" in the file `importer` runs."""
    name = module.lstrip(".")
    level = len(module) - len(name)
    folder = os.path.normpath(importer + "/.." * level)
    return find_module_files(name, [folder], installed=False)


def _find_installed_module(name: str) -> ModuleSpec | None:
    """Ask each of this interpreter's finders for a top-level module."""
    for finder in sys.meta_path:
        spec = finder.find_spec(name, None)
        if spec is not None:
            return spec
    return None


def read_source(file: str) -> str:
    """Return the beginning of a file, or "" if it cannot be read."""
    try:
        with open(file, encoding="utf-8-sig", errors="replace") as source:
            return source.read(_MAX_READ_CHARACTERS)
    except OSError:
        return ""
