"""Find and read the source files of modules, without importing them."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from runtime.base.pythons import PACKAGE_FOLDER_NAMES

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


def is_installed_file(file: str, path: Sequence[str]) -> bool:
    """Return whether `file` belongs to a library that is installed in a folder of `path`.

    The source folder of an editable install does not count, since the user works on it.
    """
    for folder in map(Path, path):
        if not Path(file).is_relative_to(folder):
            continue
        # Trust the usual folders without a record, since Debian's packages have none.
        if folder.name in PACKAGE_FOLDER_NAMES:
            return True
        if str(Path(file).relative_to(folder)) in _list_recorded_files(folder):
            return True
    return False


@functools.cache
def _list_recorded_files(folder: Path) -> set[str]:
    """Return the files that an installer has put into `folder`, as `pip install --target` does."""
    records = folder.glob("*.dist-info/RECORD")
    rows = [row for record in records for row in read_source(str(record)).splitlines()]
    return {row.partition(",")[0] for row in rows}


def read_source(file: str) -> str:
    """Return the beginning of a file, or "" if it cannot be read."""
    try:
        with open(file, encoding="utf-8-sig", errors="replace") as source:
            return source.read(_MAX_READ_CHARACTERS)
    except OSError:
        return ""
