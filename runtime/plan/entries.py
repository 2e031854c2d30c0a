"""Finds the file of each role's entry before the start, without importing it.

That catches a missing script or module, and tells whether to import torch once before the workers are forked.
Everything else about an entry is checked by the worker that runs it.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from importlib.machinery import PathFinder

from runtime.job import JobSpec, RoleSpec, raise_problems

_MOST_FILES, _MOST_BYTES = 64, 1 << 20
_IMPORT = r"(?m)(?:^|;)[ \t]*(?:from[ \t]+([\w.]+)[ \t]+)?import[ \t]*(\([^)]*|[ \t][\w., ]*)"
_SETS_VARIABLE = r"environ(?:\[[^\]\n]*\] *\+?=[^=]| *\|=|\.(?:setdefault|update|pop)\()|del \S*environ|(?:putenv|load_dotenv)\("
_NEEDS_TORCH = r"(torch\w*|transformers|\w*lightning|accelerate|deepspeed|trl|peft)\b"
_SLIPS = {
    r"\r$": "the shell script has Windows line ends: convert it with dos2unix",
    r"^\s": "is there a space after a \\ at the end of a line?",
    r"^[\u2010-\u2015\u2212]": "it begins with a typographic dash: type -- anew",
    r"\.py\s|^python\S*\s": "give the script and each of its arguments as a word of its own, without `python`",
}


def check_entries(job: JobSpec, cwd: str) -> JobSpec:
    """The job with each role's `preload` filled in. Raises `ConfigError` naming all that is not found."""
    problems, roles = [], dict(job.roles)
    for name, role in job.roles.items():
        try:
            steps = _look_up(role, os.path.join(cwd, role.workdir or ""))
        except LookupError as error:
            problems.append(f"role {name}: {error}")
            continue
        if role.preload is None:
            forked = "sets" not in steps and role.python is None and role.start_method == "fork"
            wanted = steps or role.sets_up_process_group or role.checks_node
            roles[name] = replace(role, preload=("torch",) if forked and wanted else ())
    raise_problems(problems)
    return replace(job, roles=roles)


def _look_up(role: RoleSpec, folder: str) -> set[str]:
    """What the entry seems to do, as `_until_torch` says it. Raises `LookupError`."""
    entry = role.entry
    if not os.path.isdir(folder):
        raise LookupError(f"workdir {role.workdir}: no such directory")
    if entry.form == "program" or role.python is not None:  # its path is not known here
        return set()
    if entry.code:
        signs = {"imports": _NEEDS_TORCH.encode(), "sets": b"environ"}
        return {step for step, sign in signs.items() if re.search(sign, entry.code)}
    if entry.form == "script":
        script = os.path.join(folder, entry.target)
        if not os.path.exists(script):
            name = entry.target if re.fullmatch(r"\S+", entry.target) else repr(entry.target)
            raise LookupError(f"script {name}: no such file{_slip(entry.target)}")
        if os.path.isdir(script) and not os.path.exists(script := f"{script}/__main__.py"):
            raise LookupError(f"script {entry.target}: a folder without __main__.py")
        return _until_torch([script], os.path.dirname(script))
    module = entry.target.partition(":")[0]
    files = find_module_files(f"{module}.__main__", [folder, *sys.path])
    in_package = not files or os.path.basename(files[-1]) in ("", "__init__.py")
    if len(files) <= module.count(".") and in_package:
        raise LookupError(
            f"module {module}: no module of that name is found in {os.path.normpath(folder)} (--workdir names another folder), nor installed"
        )
    return _until_torch(files, folder)


def _slip(script: str) -> str:
    """What was probably meant by a script that is not there."""
    for form, advice in _SLIPS.items():
        if re.search(form, script):
            return f"; {advice}"
    if program := shutil.which(script):
        return f"; {program} is a command: say --no-python, or give that path if it is written in Python"
    return ""


def find_module_files(module: str, path: Sequence[str], *, installed: bool = True) -> list[str]:
    """The files that importing `module` from `path` runs, one for each part of its name that is found ("" for a part
    without a file). `installed`: editable installs and built-in modules count, too."""
    files: list[str] = []
    for part in module.split("."):
        spec = PathFinder.find_spec(part, path)
        if spec is None and installed and not files:
            spec = next(filter(None, (f.find_spec(part, None) for f in sys.meta_path)), None)
        if spec is None:
            break
        files.append(spec.origin or "")
        path = list(spec.submodule_search_locations or ())
    return files


def _until_torch(files: list[str], folder: str) -> set[str]:
    """What these files do until torch is surely loaded: "imports" it, "sets" variables, which torch must then see."""
    found = set()
    for step, surely in _steps(files, folder, set()):
        found.add(step)
        if step == "imports" and surely:
            break
    return found


def _steps(files: list[str], folder: str, seen: set[str]) -> Iterator[tuple[str, bool]]:
    """Yields "imports" (torch) and "sets" (a variable) in the order of the source, following imports within `folder`.
    With each, whether it surely runs: an indented line may not."""
    for file in files:
        if file in seen or len(seen) >= _MOST_FILES:
            continue
        seen.add(file)
        for match in re.finditer(f"{_IMPORT}|{_SETS_VARIABLE}|^[ \t]*#.*", _source(file)):
            (package, names), surely = match.groups(), not match[0][0].isspace()
            if names is None and match[0].lstrip()[0] != "#":
                yield "sets", surely
            for word in [] if names is None else re.sub(r"\(|#.*", "", names).split(","):
                name = f"{package}." * bool(package) + word.strip().partition(" ")[0]
                if re.match(_NEEDS_TORCH, name):
                    yield "imports", surely
                elif name.partition(".")[0] != "runtime":
                    dots = len(package or "") - len((package or "").lstrip("."))
                    path = [os.path.normpath(file + "/.." * dots)] if dots else _own_path(folder)
                    inner = _steps(
                        find_module_files(name.lstrip("."), path, installed=False), folder, seen
                    )
                    yield from ((step, surely and too) for step, too in inner)


def _own_path(folder: str) -> list[str]:
    """Where a project's own modules are found."""
    return [folder, *map(os.path.abspath, os.environ.get("PYTHONPATH", "").split(":"))]


def _source(file: str) -> str:
    try:
        with open(file, encoding="utf-8-sig", errors="replace") as source:
            return source.read(_MOST_BYTES)
    except OSError:
        return ""
