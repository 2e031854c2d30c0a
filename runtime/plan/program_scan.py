"""Read a program's source to learn what it imports, and what it does before those imports.

The source is followed through local modules, and a well-known package that needs torch counts as
torch. Patterns do the reading, since parsing hundreds of files would delay the launch by seconds.
"""

from __future__ import annotations

import os
import re
import sys
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

from runtime.plan.sources import (
    find_module_files,
    find_relative_module_files,
    is_installed_file,
    read_source,
)

_MAX_SCANNED_FILES = 256
"""How many of a project's files are read for one entry."""

TORCH_IMPORTING_PACKAGE_PATTERN = (
    r"(torch\w*|transformers|\w*lightning|accelerate|deepspeed|trl|peft)\b"
)
_TRANSFORMERS_IMPORTING_PACKAGES = frozenset(("transformers", "trl", "peft"))
_PATCHING_PACKAGE_PATTERN = r"(unsloth\w*|comet_ml|gevent|eventlet)\b"
"""These packages set variables or patch modules, and count on doing so before the slow imports."""
_LAZY_IMPORT_PATTERN = r"(transformers|trl)($|\.(utils|logging|HfArgumentParser)\b)"
"""These imports do not load torch yet, since their packages load each name at its first use."""
_HARMLESS_LIBRARIES = {"matplotlib", "numpy", "pandas", "tqdm", "yaml"}
_HARMLESS_PACKAGES = (sys.stdlib_module_names | _HARMLESS_LIBRARIES) - {"ctypes"}
"""Calling these does not set a variable for torch. ctypes may load another NCCL ahead of it."""

_UNREAD_VARIABLE_PATTERN = (
    r"TOKENIZERS_PARALLELISM|MASTER_(ADDR|PORT)|CUBLAS_WORKSPACE_CONFIG|PYTHONHASHSEED"
    r"|(NCCL|GLOO|RUNTIME)_\w+|WANDB_(?!MODE|DISABLED)\w+|VLLM_(?!\w*CUDA_COMPATIBILITY)\w+"
)
"""The variables that scripts often set, and that no preloaded module reads at its import.

Those modules read hundreds of others, which differ between versions. So any other counts as read.
"""
_VARIABLE_READ_ONLY_BY_TORCH_PATTERN = r"(OMP|KMP|MKL)_\w+"
_LIBRARY_VARIABLE_PREFIXES = (
    "OMP_",
    "MKL_",
    "TORCH",
    "PYTORCH_",
    "CUDA_",
    "TRITON_",
    "HF_",
    "TRANSFORMERS_",
)
"""Of the variables that an installed library sets, only these count. Most others are its own."""

_IMPORT_PATTERN = (
    r"(?P<lead>^[ \t]*|[;:][ \t]*)"
    r"(?:from[ \t]+(?P<package>[\w.]+)[ \t]+)?"
    r"import[ \t]*(?P<names>\([^)]*|[ \t][\w., ]*)"
)
_SETS_VARIABLE_PATTERN = r"""(?x:
    (?: del\ \S*environ\[
      # An item is assigned to, perhaps as one of several targets.
      | environ\[ (?= (?:[^\[\]]|\[[^\]]*\])* \] (?:\ *\+?=|[,:][^=()\n]*[\ \]]=) [^=] )
      | (?:environ\.(?:setdefault|pop)|putenv|setenv) \(
    )
    (?: \s* ["'] (?P<variable>\w+) ["'] \s* [\]),] )?
    # Any other mention counts too, except for the usual ways to read.
    | \b (?<!in\ ) (?<!in\ os\.) (?<!\*\*os\.) (?<![^.]dict\(os\.) (?<![(\ ]env=os\.) environb?\b
      (?! (?<=environ)\[ | \.(?:get|copy|items|keys|values)\( | \ \|\  )
    | load_dotenv\(
)"""
"""This matches what may set a variable. `variable` is its name, if that is written out."""
_UNSEEN_CODE_PATTERN = (
    r"(?<![\w.])(?:exec|eval|__import__)\(|\b(?:import_module|exec_module|run_path|run_module)\("
)
_STATEMENT_PATTERN = (
    f"(?m){_IMPORT_PATTERN}|{_SETS_VARIABLE_PATTERN}|(?P<unseen_code>{_UNSEEN_CODE_PATTERN})"
)
_DEFINITION_PATTERN = r"(?m)^(?:async def|def|class|if __name__) .*(?:\n(?:[ \t)].*)?$)*"
"""This matches a block whose code does not run when its module is imported."""
_FUNCTION_PATTERN = (
    r"(?m)^(?P<decorators>@.*(?:\n[ \t)].*)*\n)*(?:async )?def (?P<name>\w+).*(?:\n(?:[ \t)].*)?$)*"
)
"""This matches a function at the top level of its module."""
_DOTENV_VARIABLE_PATTERN = r"(?m)^[ \t]*(?:export[ \t]+)?(\w+)[ \t]*="
_STRING_OR_COMMENT_PATTERN = (
    r'"""[\s\S]*?"""|'
    r"'''[\s\S]*?'''|"
    r"""(?P<short_string>"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*')|#.*"""
)

_PREPARES_IMPORTS_PATTERN = (
    r"(?m)\bsys\.(path|meta_path|modules|stdout|stderr)"
    r"((\[.*\])? *\+?=[^=]|\.(insert|append|extend|update|setdefault|pop)\()"
    r"|^[ \t]*(torch|transformers|nn|F|dist)\.(?!backends\.|.*\bconfig\.)[\w.]+ *=[^=]"
    r"""|\b(setattr|patch|patch\.object)\(\s*["']?(torch|transformers)\b"""
)
"""This matches a patch of torch or transformers, or a change to where modules are found or print.
"""


class EntrySources(NamedTuple):
    """The files that an entry runs, and the folder that comes first on its `sys.path`."""

    files: list[str]
    folder: str
    python_path: Sequence[str]
    """The folders of the role's `PYTHONPATH`."""


def scan_program(sources: EntrySources) -> ProgramScan:
    """Read an entry's files, and those that they import."""
    scan = ProgramScan(sources)
    scan.read_files(sources.files, is_certain=True)
    if _has_dotenv_for_libraries(sources.folder):
        scan.may_prepare_imports = True
        scan.may_set_variable_before_torch |= scan.imports_library_before_torch
    return scan


def _has_dotenv_for_libraries(folder: str) -> bool:
    """Return whether a `.env` in `folder` or above it has a variable that a preload may read.

    Packages such as rootutils and litellm load that file, without a word in the program's source.
    """
    path = Path(folder).absolute()
    for parent in (path, *path.parents):
        for name in re.findall(_DOTENV_VARIABLE_PATTERN, read_source(f"{parent}/.env")):
            # Ignore HF_TOKEN. Many `.env` files have it, and it is read when it is needed and not
            # at import.
            if name.startswith(_LIBRARY_VARIABLE_PREFIXES) and name != "HF_TOKEN":
                return True
    return False


class ProgramScan:
    """What a program's own files do, read in the order in which they run."""

    def __init__(self, sources: EntrySources, skipped_functions: Collection[str] = ()) -> None:
        self._sources = sources
        self._skipped_functions = skipped_functions
        self._folder = sources.folder
        self._project_folders = [sources.folder, *sources.python_path]
        self._python_path = sources.python_path
        self._library_folders = [*sources.python_path, *sys.path]
        self._seen_files: set[str] = set()
        self._seen_modules: set[str] = set()
        self._has_surely_imported_torch = False
        self.texts: list[str] = []
        self.imports_runtime = False
        self.imports_library_before_torch = False
        self.imports_torch = False
        self.imports_transformers = False
        self.may_set_variable_before_torch = False
        self.may_prepare_imports = False
        """Whether the program may do something that a module other than torch must come after."""

    def read_files(self, files: list[str], *, is_certain: bool) -> None:
        """Scan files and what they import. `is_certain` says whether they surely run."""
        for file in files:
            if file in self._seen_files:
                continue
            if len(self.texts) >= _MAX_SCANNED_FILES:
                self._note_variable("")
                return
            self._seen_files.add(file)
            self._read_file(file, is_certain=is_certain)

    def leave_out_unused_functions(self, entry_name: str) -> ProgramScan:
        """Return the scan without the functions that import something and that nothing names.

        The entry `entry_name` counts as used, and so does a function with a decorator.
        """
        code = "\n".join(self.texts)
        importing_functions = [
            function["name"]
            for function in re.finditer(_FUNCTION_PATTERN, code)
            if not function["decorators"] and "import" in function[0]
        ]
        if not importing_functions:
            return self
        mentions = Counter(re.findall(r"\w+", f"{entry_name} {code}"))
        unused_functions = [name for name in importing_functions if mentions[name] == 1]
        if not unused_functions:
            return self
        scan = ProgramScan(self._sources, unused_functions)
        scan.read_files(self._sources.files, is_certain=True)
        return scan

    def _read_file(self, file: str, *, is_certain: bool) -> None:
        text = _read_code(file)
        if self._skipped_functions:
            text = re.sub(_FUNCTION_PATTERN, self._drop_if_skipped, text)
        self.texts.append(text)
        if re.search(_PREPARES_IMPORTS_PATTERN, text):
            self.may_prepare_imports = True

        imported_names = []
        torch_position = 0 if self._has_surely_imported_torch else len(text)
        for statement in re.finditer(_STATEMENT_PATTERN, text):
            if statement["unseen_code"]:
                self._note_unseen_code()
            elif statement["names"] is None:
                self._note_variable(statement["variable"] or "")
            elif self._read_import(statement, file, is_certain=is_certain):
                # `import *` lists no names, so assume that any name may come from the library.
                imported_names += re.findall(r"\w+", statement["names"]) or [r"\w+"]
            if self._has_surely_imported_torch:
                torch_position = min(torch_position, statement.start())

        early_code = text[:torch_position]
        if not self.imports_torch:
            # No import of torch has been found so far, so treat this file as a module of helpers,
            # and ignore the bodies of its definitions. Its functions count only where they are
            # called.
            early_code = re.sub(_DEFINITION_PATTERN, "", early_code)
        call_pattern = rf"\b({'|'.join(imported_names)})(\.\w+)*\("
        if imported_names and re.search(call_pattern, early_code):
            self.may_set_variable_before_torch = True

    def _drop_if_skipped(self, function: re.Match[str]) -> str:
        return "" if function["name"] in self._skipped_functions else function[0]

    def _read_import(self, statement: re.Match[str], file: str, *, is_certain: bool) -> bool:
        """Scan what an import statement of `file` runs. Return whether calling what it imports may
        run an unknown library before torch is imported.
        """
        if re.search(r"\b(environb?|putenv|load_dotenv) as ", statement["names"]):
            # The scan cannot find uses under the alias, so assume that a variable is set.
            self._note_variable("")
        is_certain = is_certain and not statement["lead"]
        lead_to_library = [
            self._follow_import(name, file, is_certain=is_certain)
            for name in _list_imported_names(statement)
        ]
        return any(lead_to_library) and not self._has_surely_imported_torch

    def _note_unseen_code(self) -> None:
        self.may_set_variable_before_torch |= not self._has_surely_imported_torch

    def _note_variable(self, name: str) -> None:
        """Record that the program sets a variable. `name` is "" if it cannot be seen."""
        if re.fullmatch(_UNREAD_VARIABLE_PATTERN, name):
            return
        self._note_unseen_code()
        if not re.fullmatch(_VARIABLE_READ_ONLY_BY_TORCH_PATTERN, name):
            self.may_prepare_imports = True

    def _follow_import(self, name: str, importer: str, *, is_certain: bool) -> bool:
        """Scan what an import of `name` in the file `importer` runs. Return whether that is a
        library of which the scan knows little, or a module of the project that may call one.
        """
        if name.startswith("."):
            self.read_files(find_relative_module_files(name, importer), is_certain=is_certain)
            return self.imports_library_before_torch

        package, _, _ = name.partition(".")
        if package == "runtime":
            self.imports_runtime = True
            return False
        self.may_prepare_imports |= self._hides_installed_module(package)
        if re.match(_PATCHING_PACKAGE_PATTERN, package):
            self._note_variable("")

        # Leave out the libraries on `PYTHONPATH`, where Spack, Nix and Bazel put all of them. Read
        # like the project, their thousands of files would rule out every preload.
        found_files = find_module_files(name, self._project_folders, installed=False)
        own_files = [each for each in found_files if not is_installed_file(each, self._python_path)]
        # A folder without Python files, such as one of data, does not hide an installed module.
        if any(own_files):
            self.read_files(own_files, is_certain=is_certain)
            return self.imports_library_before_torch
        if package in _HARMLESS_PACKAGES:
            return False

        brings_torch = re.match(TORCH_IMPORTING_PACKAGE_PATTERN, package)
        if brings_torch:
            self.imports_torch = True
            self.imports_transformers |= package in _TRANSFORMERS_IMPORTING_PACKAGES
            is_lazy = re.match(_LAZY_IMPORT_PATTERN, name)
            self._has_surely_imported_torch |= is_certain and not is_lazy
        elif not self._has_surely_imported_torch:
            self.imports_library_before_torch = True
        if package not in ("torch", "transformers") and name not in self._seen_modules:
            self._seen_modules.add(name)
            files = find_module_files(name, self._library_folders)
            self._read_installed_files(files, is_certain=is_certain)
            if not files and self.may_prepare_imports:
                # The module may be in a folder that the program adds to `sys.path`.
                self._note_unseen_code()
        return not brings_torch

    def _read_installed_files(self, files: list[str], *, is_certain: bool) -> None:
        """Scan an editable install like the project. Of a library, read only the files that the
        import names, for the variables that they set.
        """
        for file in files:
            if not file.endswith(".py") or file in self._seen_files:
                continue
            if not is_installed_file(file, self._library_folders):
                self.read_files([file], is_certain=is_certain)
                continue
            self._seen_files.add(file)
            for statement in re.finditer(_SETS_VARIABLE_PATTERN, _read_code(file)):
                name = statement["variable"] or ""
                if name.startswith(_LIBRARY_VARIABLE_PREFIXES):
                    self._note_variable(name)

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
    """Return the source of a file without comments and long strings, and with continued lines
    joined.
    """
    code = re.sub(_STRING_OR_COMMENT_PATTERN, r"\g<short_string>", read_source(file))
    return code.replace("\\\n", " ")


def _list_imported_names(statement: re.Match[str]) -> list[str]:
    """Return the dotted names that an import statement imports. Relative ones keep their dots."""
    package = statement["package"] or ""
    prefix = package if package.endswith(".") or not package else f"{package}."
    names = []
    for item in statement["names"].removeprefix("(").split(","):
        name, _, _ = item.strip().partition(" ")  # The rest is "as ...".
        names.append(prefix + name)
    return names
