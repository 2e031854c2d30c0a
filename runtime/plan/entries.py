"""Find the file of each role's entry before the start, without importing it.

That catches a missing script or module. It also shows whether torch can be imported once, before
the workers are forked. Everything else about an entry is checked by the worker that runs it.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from importlib.machinery import ModuleSpec, PathFinder
from typing import Literal, NamedTuple

from msgspec import structs

from runtime.job import Entry, JobSpec, RoleSpec
from runtime.job.entry_text import PYTHON_FILE_SUFFIXES
from runtime.job.validation import raise_problems
from runtime.plan.plan import Plan

_MAX_SCANNED_FILES = 64
"""How many of a project's files are read for one entry."""
_MAX_SCANNED_BYTES_PER_FILE = 1 << 20
"""How much of each file is read."""

_IMPORT_PATTERN = (
    r"(?:^|;)[ \t]*"
    r"(?:from[ \t]+(?P<package>[\w.]+)[ \t]+)?"
    r"import[ \t]*(?P<names>\([^)]*|[ \t][\w., ]*)"
)
_SETS_ENV_VARIABLE_PATTERN = (
    r"environ(?:\[[^\]\n]*\] *\+?=[^=]| *\|=|\.(?:setdefault|update|pop)\()"
    r"|del \S*environ"
    r"|(?:putenv|load_dotenv)\("
)
_COMMENT_PATTERN = r"(?P<comment>^[ \t]*#.*)"
_RELEVANT_STATEMENT_PATTERN = (
    f"(?m){_IMPORT_PATTERN}|{_SETS_ENV_VARIABLE_PATTERN}|{_COMMENT_PATTERN}"
)
"""This matches an import, or a statement that sets an environment variable.

It also matches comment lines, so that their content is skipped.
"""
_TORCH_IMPORTING_PACKAGE_PATTERN = (
    r"(torch\w*|transformers|\w*lightning|accelerate|deepspeed|trl|peft)\b"
)
"""This matches the packages that import torch."""

_ADVICE_BY_TYPO = {
    r"\r$": "the shell script has Windows line ends: convert it with dos2unix",
    r"^\s": "is there a space after a \\ at the end of a line?",
    r"^[\u2010-\u2015\u2212]": "it begins with a typographic dash: type -- anew",
    r"\.py\s|^python\S*\s": (
        "give the script and each of its arguments as a word of its own, without `python`"
    ),
}
"""The advice for a script that is not found, by a pattern that its mistyped name matches."""

_PreloadRelevantAction = Literal["imports torch", "sets variable"]


class _SourceFinding(NamedTuple):
    """Something that a line of source does, and that matters for preloading torch."""

    action: _PreloadRelevantAction
    is_certain: bool
    """Whether the line surely runs. An indented one may not."""


def check_plan(plan: Plan, cwd: str) -> Plan:
    """Return the plan with what `check_entries` has found out about its roles."""
    job = check_entries(plan.job, cwd)
    programs = {name for name, role in job.roles.items() if role.entry.form == "program"}
    launches = []
    for launch in plan.launches:
        argv = launch.argv
        if launch.info.role in programs:
            entry = job.roles[launch.info.role].entry
            argv = (entry.target, *entry.args)
        launches.append(replace(launch, argv=argv))
    roles = [structs.replace(role, is_program=role.name in programs) for role in plan.begin.roles]
    setup = structs.replace(plan.begin, roles=roles)
    return replace(plan, job=job, launches=tuple(launches), begin=setup)


def check_entries(job: JobSpec, cwd: str) -> JobSpec:
    """Return the job with each role's `preload` filled in, and with those scripts turned into
    programs that are executables of another kind.

    Raise one `ConfigError` that names every entry that is not found.
    """
    problems = []
    roles = dict(job.roles)
    for name, given_role in job.roles.items():
        folder = os.path.join(cwd, given_role.workdir or "")
        try:
            role = replace(given_role, entry=_recognize_program(given_role, folder))
            actions = _inspect_entry(role, folder)
        except LookupError as error:
            problems.append(f"role {name}: {error}")
            continue
        if role.preload is None:
            role = replace(role, preload=_choose_preload(role, actions))
        roles[name] = role
    raise_problems(problems)
    return replace(job, roles=roles)


def _recognize_program(role: RoleSpec, folder: str) -> Entry:
    """Return the role's entry, as a program if its path leads to an executable that is no script
    for our Python. Raise `LookupError` for a shell script that cannot be executed.
    """
    entry = role.entry
    path = os.path.join(folder, entry.target)
    if entry.form != "script" or path.endswith(PYTHON_FILE_SUFFIXES) or not os.path.isfile(path):
        return entry

    source = _read_source(path)
    first_line, _, _ = source.partition("\n")
    is_executable = os.access(path, os.X_OK) and source.startswith(("#!", "\x7fELF"))
    if not is_executable:
        if path.endswith(".sh"):
            raise LookupError(
                f'{entry.target} cannot be executed: say "bash {entry.target}", '
                "or give it a #! line and `chmod +x`"
            )
        return entry

    # A server such as /opt/vllm/bin/vllm needs the interpreter that its first line names.
    may_be_python = source.startswith("#!") and not path.endswith(".sh") and not role.is_server
    if may_be_python and ("python" in first_line or _is_python_source(source)):
        return entry
    # A name without a slash would be looked for on the PATH.
    target = entry.target if "/" in entry.target else f"./{entry.target}"
    return Entry("program", target, entry.args)


def _is_python_source(source: str) -> bool:
    import ast  # Few launches need it.

    try:
        ast.parse(source)
    except (SyntaxError, ValueError):
        return False
    return True


def _choose_preload(role: RoleSpec, actions: set[_PreloadRelevantAction]) -> tuple[str, ...]:
    """Return the modules that the zygote is to import for a role."""
    is_forked = role.python is None and role.start_method == "fork"
    # A torch that is loaded already would miss the variables that the entry sets.
    if not is_forked or "sets variable" in actions:
        return ()
    if "imports torch" in actions or role.sets_up_process_group or role.checks_node:
        return ("torch",)
    return ()


def _inspect_entry(role: RoleSpec, folder: str) -> set[_PreloadRelevantAction]:
    """Guess whether a role's program imports torch, and whether it sets environment variables
    before that.

    Raise `LookupError` if the program is not found.
    """
    entry = role.entry
    if not os.path.isdir(folder):
        raise LookupError(f"workdir {role.workdir}: no such directory")
    if _lacks_script_suffix(role, folder):
        raise LookupError(f'{entry.target}: no such command; say "{entry.target}.py"')
    if entry.form == "program" or role.python is not None:
        return set()  # The path on which it is looked for is not known here.
    if entry.code:
        return _inspect_pickled_code(entry.code)
    if entry.form == "script":
        script = _find_script(entry.target, folder)
        return _collect_actions_before_torch_import([script], os.path.dirname(script))
    module, _, _ = entry.target.partition(":")
    return _collect_actions_before_torch_import(_find_entry_module(module, folder), folder)


def _lacks_script_suffix(role: RoleSpec, folder: str) -> bool:
    """Return whether a role's command does not exist, while a script of that name does."""
    name = role.entry.target
    if role.entry.form != "program" or "/" in name or role.python or "PATH" in role.env:
        return False
    if shutil.which(name) or shutil.which(name, path=os.path.dirname(sys.executable)):
        return False
    return os.path.isfile(os.path.join(folder, f"{name}.py"))


def _inspect_pickled_code(code: bytes) -> set[_PreloadRelevantAction]:
    """Guess from the names in a pickled function or class whether it imports torch or sets
    environment variables.
    """
    actions: set[_PreloadRelevantAction] = set()
    if re.search(_TORCH_IMPORTING_PACKAGE_PATTERN.encode(), code):
        actions.add("imports torch")
    if b"environ" in code:
        actions.add("sets variable")
    return actions


# -- finding files ------------------------------------------------------------------------------


def _find_script(target: str, folder: str) -> str:
    """Return the file that `python target` would run. Raise `LookupError` if there is none."""
    script = os.path.join(folder, target)
    if not os.path.exists(script):
        shown = target if re.fullmatch(r"\S+", target) else repr(target)
        raise LookupError(f"script {shown}: no such file{_suggest_script_correction(target)}")
    if os.path.isdir(script):
        script = f"{script}/__main__.py"
        if not os.path.exists(script):
            raise LookupError(f"script {target}: a folder without __main__.py")
    return script


def _suggest_script_correction(script: str) -> str:
    """Return advice to append to the error for a missing script, or "" if there is none."""
    for pattern, advice in _ADVICE_BY_TYPO.items():
        if re.search(pattern, script):
            return f"; {advice}"
    program = shutil.which(script)
    if not program:
        return ""
    return (
        f"; {program} is a command: say --no-python, or give that path if it is written in Python"
    )


def _find_entry_module(module: str, folder: str) -> list[str]:
    """Return the files that `python -m module` would run. Raise `LookupError` if it is missing."""
    files = find_module_files(f"{module}.__main__", [folder, *sys.path])
    is_incomplete = len(files) <= module.count(".")
    # A plain module may make up its submodules when it runs, as `os` does with `os.path`.
    ends_in_package = not files or os.path.basename(files[-1]) in ("", "__init__.py")
    if is_incomplete and ends_in_package:
        raise LookupError(
            f"module {module}: no module of that name is found in {os.path.normpath(folder)} "
            "(--workdir names another folder), nor installed"
        )
    return files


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


def _find_installed_module(name: str) -> ModuleSpec | None:
    """Ask each of this interpreter's finders for a top-level module."""
    for finder in sys.meta_path:
        spec = finder.find_spec(name, None)
        if spec is not None:
            return spec
    return None


# -- reading source -----------------------------------------------------------------------------


def _collect_actions_before_torch_import(
    files: list[str], folder: str
) -> set[_PreloadRelevantAction]:
    """Return whether these files import torch or set environment variables, as a set of actions.

    The scan ends where torch is certainly imported.
    """
    actions: set[_PreloadRelevantAction] = set()
    for finding in _scan_files(files, folder, visited=set()):
        actions.add(finding.action)
        if finding.action == "imports torch" and finding.is_certain:
            break
    return actions


def _scan_files(files: list[str], folder: str, visited: set[str]) -> Iterator[_SourceFinding]:
    """Yield the torch imports and the settings of environment variables in these files, in source
    order.

    Imports are followed within `folder`.
    """
    for file in files:
        if file in visited or len(visited) >= _MAX_SCANNED_FILES:
            continue
        visited.add(file)
        for statement in re.finditer(_RELEVANT_STATEMENT_PATTERN, _read_source(file)):
            if statement["comment"] is not None:
                continue
            is_certain = not statement[0][0].isspace()
            if statement["names"] is None:
                yield _SourceFinding("sets variable", is_certain)
                continue
            for finding in _scan_import(statement, file, folder, visited):
                yield _SourceFinding(finding.action, is_certain and finding.is_certain)


def _scan_import(
    statement: re.Match[str], file: str, folder: str, visited: set[str]
) -> Iterator[_SourceFinding]:
    """Yield the torch imports and the settings of environment variables in the modules that one
    import statement of `file` names.
    """
    package = statement["package"] or ""
    leading_dots = len(package) - len(package.lstrip("."))
    for item in re.sub(r"\(|#.*", "", statement["names"]).split(","):
        name, _, _ = item.strip().partition(" ")  # The rest is "as ...".
        if package:
            name = f"{package}.{name}"

        if re.match(_TORCH_IMPORTING_PACKAGE_PATTERN, name):
            yield _SourceFinding("imports torch", is_certain=True)
        elif name.partition(".")[0] != "runtime":
            if leading_dots:
                path = [os.path.normpath(file + "/.." * leading_dots)]
            else:
                path = _list_project_folders(folder)
            imported_files = find_module_files(name.lstrip("."), path, installed=False)
            yield from _scan_files(imported_files, folder, visited)


def _list_project_folders(folder: str) -> list[str]:
    """Return the folders in which a project's own modules are found."""
    python_path = os.environ.get("PYTHONPATH", "").split(":")
    return [folder, *map(os.path.abspath, python_path)]


def _read_source(file: str) -> str:
    """Return the beginning of a file, or "" if it cannot be read."""
    try:
        with open(file, encoding="utf-8-sig", errors="replace") as source:
            return source.read(_MAX_SCANNED_BYTES_PER_FILE)
    except OSError:
        return ""
