"""Choose the modules that a role's zygote imports, by reading the program's source.

A preload must not change what the program does, and must not slow down a program that does not
need it. So there are three answers:

- Nothing, if the program does not import torch, or sets a variable before it does.
- torch, and those of a few slow modules that the source shows a use for.
- torch alone, if the program prepares anything for those modules, or if not all of it can be read.

What only the import itself shows, such as a thread, is found by the zygote.

The source is followed through local modules, and a well-known package that needs torch counts as
torch. The table of slow modules is short on purpose: Lightning reads `RANK` at its import, and
`datasets` seeds a generator that `processes/child.py` must seed again. `--preload` overrides the
choice.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from runtime.job import RoleSpec
from runtime.plan.sources import find_module_files, find_relative_module_files, read_source

_MAX_SCANNED_FILES = 256
"""How many of a project's files are read for one entry."""

_TORCH_IMPORTING_PACKAGE_PATTERN = (
    r"(torch\w*|transformers|\w*lightning|accelerate|deepspeed|trl|peft)\b"
)
_TRANSFORMERS_IMPORTING_PACKAGES = frozenset(("transformers", "trl", "peft"))
_PATCHING_PACKAGE_PATTERN = r"(unsloth\w*|comet_ml|gevent|eventlet)\b"
"""These packages set variables or patch modules, and count on doing so before the slow imports."""


class _SlowImport(NamedTuple):
    """Modules that are safe to fork, and how a program shows that it will import them."""

    modules: tuple[str, ...]
    use_pattern: str
    needs_transformers: bool


_SLOW_IMPORTS = (
    # torch imports its compiler at the first use of any of these. That brings FSDP and DTensor.
    _SlowImport(
        ("torch._dynamo",),
        r"\b(optim|DistributedDataParallel|fsdp|DTensor|_dynamo|torch\.compile)\b"
        r"|\b(distributed\.tensor|torch\.utils\.checkpoint)\b",
        needs_transformers=False,
    ),
    _SlowImport(
        ("torch._dynamo", "transformers.modeling_utils", "transformers.modeling_layers"),
        r"Model|[a-z0-9]For[A-Z]|Trainer|\bpipeline\(",
        needs_transformers=True,
    ),
    _SlowImport(
        ("transformers.trainer",),
        r"\b(transformers|trl)[\w.]*( import (\([^)]*|.*))?Trainer\b",
        needs_transformers=True,
    ),
)

_UNREAD_VARIABLE_PATTERN = (
    r"TOKENIZERS_PARALLELISM|MASTER_(ADDR|PORT)|CUBLAS_WORKSPACE_CONFIG|PYTHONHASHSEED"
    r"|(NCCL|GLOO|RUNTIME)_\w+|WANDB_(?!MODE|DISABLED)\w+|VLLM_(?!\w*CUDA_COMPATIBILITY)\w+"
)
"""The variables that scripts often set, and that no preloaded module reads at its import.

Those modules read hundreds of others, which differ between versions. So any other counts as read.
"""
_VARIABLE_READ_ONLY_BY_TORCH_PATTERN = r"(OMP|KMP|MKL)_\w+"
_LIBRARY_VARIABLE_PREFIXES = ("TORCH", "PYTORCH_", "CUDA_", "TRITON_", "HF_", "TRANSFORMERS_")
"""Of the variables that an installed library sets, only these count. Most others are its own."""

_IMPORT_PATTERN = (
    r"(?:^|;)[ \t]*"
    r"(?:from[ \t]+(?P<package>[\w.]+)[ \t]+)?"
    r"import[ \t]*(?P<names>\([^)]*|[ \t][\w., ]*)"
)
_SETS_VARIABLE_PATTERN = (
    r"(?:environ\[(?=(?:[^\[\]\n]|\[[^\]\n]*\])*\] *\+?=[^=])"
    r"|(?:environ\.(?:setdefault|update|pop)|putenv|unsetenv)\("
    r"|del \S*environ\[)"
    r"""(?:\s*["'](?P<variable>\w+)["']\s*[\]),])?"""
    r"|environ *\|=|load_dotenv\(|patch\.dict\(\S*environ"
)
"""This matches a statement that sets a variable. `variable` is its name, if that is written out."""
_STATEMENT_PATTERN = f"(?m){_IMPORT_PATTERN}|{_SETS_VARIABLE_PATTERN}"
_DOTENV_VARIABLE_PATTERN = r"(?m)^[ \t]*(?:export[ \t]+)?(\w+)[ \t]*="
_COMMENT_LINE_PATTERN = r"(?m)^[ \t]*#.*"

_PREPARES_IMPORTS_PATTERN = (
    r"(?m)\bsys\.(path|meta_path|modules|stdout|stderr)"
    r"((\[.*\])? *\+?=[^=]|\.(insert|append|extend|update|setdefault|pop)\()"
    r"|^[ \t]*(torch|transformers|nn|F|dist)\.(?!backends\.|.*\bconfig\.)[\w.]+ *=[^=]"
    r"""|\b(setattr|patch|patch\.object)\(\s*["']?(torch|transformers)\b"""
    r"|= *(os\.)?environ *$|\benviron as "
)
"""This matches a change to where modules are found or print, a patch of torch or transformers,
and another name for `os.environ`, through which variables could be set unseen.
"""


class EntrySources(NamedTuple):
    """The files that an entry runs, and the folder that comes first on its `sys.path`."""

    files: list[str]
    folder: str
    python_path: Sequence[str]
    """The folders of the role's `PYTHONPATH`."""


def choose_preload(role: RoleSpec, sources: EntrySources | None) -> tuple[str, ...]:
    """Return the modules that the zygote is to import for a role."""
    if role.python is not None or role.start_method != "fork":
        return ()
    runtime_needs_torch = role.sets_up_process_group or role.checks_node

    if sources is None:
        # Pickled code shows only the names that it uses, and not what its modules do.
        code = role.entry.code or b""
        names_torch = re.search(_TORCH_IMPORTING_PACKAGE_PATTERN.encode(), code)
        may_preload_torch = (names_torch or runtime_needs_torch) and b"environ" not in code
        return ("torch",) if may_preload_torch else ()

    scan = _scan_program(sources)
    if scan.sets_variable_before_torch or not (scan.imports_torch or runtime_needs_torch):
        return ()
    if scan.may_prepare_imports:
        return ("torch",)

    modules = ["torch"]
    for slow in _SLOW_IMPORTS:
        is_named = any(re.search(slow.use_pattern, text) for text in scan.texts)
        if is_named and (scan.imports_transformers or not slow.needs_transformers):
            modules += [name for name in slow.modules if _is_installed(name)]
    return tuple(dict.fromkeys(modules))


def is_preload_still_safe(preload: tuple[str, ...], sources: EntrySources) -> bool:
    """Return whether a program that was edited since `choose_preload` may keep that answer."""
    if not preload:
        return True
    scan = _scan_program(sources)
    if scan.sets_variable_before_torch:
        return False
    return preload == ("torch",) or not scan.may_prepare_imports


def _scan_program(sources: EntrySources) -> _ProgramScan:
    scan = _ProgramScan(sources)
    scan.read_files(sources.files, is_certain=True)
    scan.may_prepare_imports |= _has_dotenv_for_libraries(sources.folder)
    return scan


def _has_dotenv_for_libraries(folder: str) -> bool:
    """Return whether a `.env` in `folder` or above it has a variable that a preload may read.

    Packages such as rootutils and litellm load that file, without a word in the program's source.
    """
    path = Path(folder).absolute()
    for parent in (path, *path.parents):
        for name in re.findall(_DOTENV_VARIABLE_PATTERN, read_source(f"{parent}/.env")):
            # The token is in many such files, and is read only when it is needed.
            if name.startswith(_LIBRARY_VARIABLE_PREFIXES) and name != "HF_TOKEN":
                return True
    return False


def _is_installed(module: str) -> bool:
    return len(find_module_files(module, sys.path)) > module.count(".")


class _ProgramScan:
    """What a program's own files do, read in the order in which they run."""

    def __init__(self, sources: EntrySources) -> None:
        self._folder = sources.folder
        self._project_folders = [sources.folder, *sources.python_path]
        self._seen_files: set[str] = set()
        self._seen_modules: set[str] = set()
        self._has_surely_imported_torch = False
        self.texts: list[str] = []
        self.imports_torch = False
        self.imports_transformers = False
        self.sets_variable_before_torch = False
        self.may_prepare_imports = False
        """Whether the program may do something that a module other than torch must come after."""

    def read_files(self, files: list[str], *, is_certain: bool) -> None:
        """Scan files and what they import. `is_certain` says whether they surely run."""
        for file in files:
            if file in self._seen_files:
                continue
            if len(self.texts) >= _MAX_SCANNED_FILES:
                self.may_prepare_imports = True
                return
            self._seen_files.add(file)
            text = _read_code(file)
            self.texts.append(text)
            if re.search(_PREPARES_IMPORTS_PATTERN, text):
                self.may_prepare_imports = True

            for statement in re.finditer(_STATEMENT_PATTERN, text):
                if statement["names"] is None:
                    self._note_variable(statement["variable"] or "")
                    continue
                is_indented = statement[0][0].isspace()
                for name in _list_imported_names(statement):
                    self._follow_import(name, file, is_certain=is_certain and not is_indented)

    def _note_variable(self, name: str) -> None:
        """Record that the program sets a variable. `name` is "" if it cannot be seen."""
        if re.fullmatch(_UNREAD_VARIABLE_PATTERN, name):
            return
        if not self._has_surely_imported_torch:
            self.sets_variable_before_torch = True
        if not re.fullmatch(_VARIABLE_READ_ONLY_BY_TORCH_PATTERN, name):
            self.may_prepare_imports = True

    def _follow_import(self, name: str, importer: str, *, is_certain: bool) -> None:
        """Scan what an import of `name` in the file `importer` runs."""
        if name.startswith("."):
            self.read_files(find_relative_module_files(name, importer), is_certain=is_certain)
            return

        package, _, _ = name.partition(".")
        if package == "runtime":
            return
        if self._hides_installed_module(package) or re.match(_PATCHING_PACKAGE_PATTERN, package):
            self.may_prepare_imports = True

        if package not in ("torch", "transformers") and name not in self._seen_modules:
            self._seen_modules.add(name)
            own_files = find_module_files(name, self._project_folders, installed=False)
            if any(own_files):  # A folder of data has no file, and hides no module.
                self.read_files(own_files, is_certain=is_certain)
            elif package not in sys.stdlib_module_names:
                self._read_installed_files(find_module_files(name, sys.path), is_certain=is_certain)

        if re.match(_TORCH_IMPORTING_PACKAGE_PATTERN, package):
            self.imports_torch = True
            self.imports_transformers |= package in _TRANSFORMERS_IMPORTING_PACKAGES
            self._has_surely_imported_torch |= is_certain

    def _read_installed_files(self, files: list[str], *, is_certain: bool) -> None:
        """Scan an editable install like the project. Of a library, read only the files that the
        import names, for the variables that they set.
        """
        for file in files:
            if not file.endswith(".py") or file in self._seen_files:
                continue
            if not re.search(r"/(site|dist)-packages/", file):
                self.read_files([file], is_certain=is_certain)
                continue
            self._seen_files.add(file)
            for statement in re.finditer(_SETS_VARIABLE_PATTERN, _read_code(file)):
                if (statement["variable"] or "").startswith(_LIBRARY_VARIABLE_PREFIXES):
                    self.may_prepare_imports = True

    def _hides_installed_module(self, package: str) -> bool:
        """Return whether the program has a module of its own, such as `kernels`, where a zygote
        would import an installed one of that name.
        """
        own_files = find_module_files(package, [self._folder], installed=False)
        if not any(own_files):
            return False
        own_folder = os.path.realpath(self._folder)
        other_folders = [path for path in sys.path if os.path.realpath(path) != own_folder]
        return any(find_module_files(package, other_folders, installed=False))


def _read_code(file: str) -> str:
    """Return the source of a file without its comment lines."""
    return re.sub(_COMMENT_LINE_PATTERN, "", read_source(file))


def _list_imported_names(statement: re.Match[str]) -> list[str]:
    """Return the dotted names that an import statement imports. Relative ones keep their dots."""
    package = statement["package"] or ""
    prefix = package if package.endswith(".") or not package else f"{package}."
    names = []
    for item in re.sub(r"\(|#.*", "", statement["names"]).split(","):
        name, _, _ = item.strip().partition(" ")  # The rest is "as ...".
        names.append(prefix + name)
    return names
