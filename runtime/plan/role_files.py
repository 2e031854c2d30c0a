"""Check that new workers of a role would run its files as they are now, for `restart`.

A role's *own files* are its entry, and what that imports from the project's folders or from the
entry's package. They are found by reading their source. Nothing is imported.

`preloads.py` follows imports too, but by patterns: each launch waits for it, and it may guess. A
file that is taken in here by mistake could refuse a restart, so this uses the syntax tree.

Each host does this, since only it knows its own copy and its cached bytecode. Code that was copied
at the launch is refused, since sending it again would be a second way to launch.
"""

from __future__ import annotations

import ast
import glob
import hashlib
import importlib.util
import os
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress

from runtime.base.user_program.user_code import is_user_file
from runtime.errors import MisuseError
from runtime.job import RoleSpec
from runtime.plan.assignment import Assignment, locate_workdir
from runtime.plan.preloads import is_preload_still_safe
from runtime.plan.program_scan import EntrySources
from runtime.plan.sources import find_module_files, find_relative_module_files

_BINARY_SUFFIXES = (".pyc", ".pyz", ".so", ".zip")
"""The endings of the scripts and modules that are no source text."""


def prepare_own_files(
    assignment: Assignment, role_name: str, *, only_reads: bool = False
) -> dict[str, str]:
    """Compile a role's own files on this host, and remove their cached bytecode. This blocks.

    Return the hash of each file by its path. Raise `MisuseError` if the role's new workers would
    run old code, or could not be loaded. `only_reads` leaves the bytecode and the preloads alone.
    """
    role = _get_role_that_loads_files(assignment, role_name)
    workdir = locate_workdir(assignment.workdir, role.workdir)
    folders = _list_project_folders(assignment, role, workdir)
    entry_files = _find_entry_files(role, workdir, folders)

    # A restart keeps the preloads that were chosen at the launch, so check that they still suit the
    # edited files.
    if role.name in assignment.derived_preloads and not only_reads:
        _refuse_outdated_preload(role, EntrySources(entry_files, folders[0], folders[1:]))

    hashes = {}
    unread = list(entry_files)
    while unread:
        path = os.path.normpath(unread.pop())
        if path in hashes:
            continue
        try:
            with open(path, "rb") as file:
                source = file.read()
        except OSError as error:
            raise MisuseError(f"cannot read {path}: {error.strerror}") from None
        hashes[path] = hash_source(source)
        if path.endswith(_BINARY_SUFFIXES) or not is_user_file(path, role.entry.target):
            continue

        if not only_reads:
            _remove_bytecode(path)
        try:
            tree = _compile_source(source, path)
        except SyntaxError as error:
            if role.python is not None:
                continue  # The role's own Python may know a newer syntax than ours.
            place = f"{path}:{error.lineno}" if error.lineno else path
            raise MisuseError(f"{place}: {type(error).__name__}: {error.msg}") from None
        unread += _find_imported_files(tree, path, role, folders)
    return hashes


def hash_source(source: bytes) -> str:
    """Return the text by which machines compare their copies of a file."""
    return hashlib.sha256(source).hexdigest()


def _get_role_that_loads_files(assignment: Assignment, name: str) -> RoleSpec:
    """Return a role's spec. Raise `MisuseError` if its code is a copy that no edit reaches."""
    if assignment.embedded is not None:
        raise MisuseError("its ranks belong to torchrun, srun or mpirun; launch the job again")
    role = assignment.job.roles.get(name)
    if role is None:
        raise MisuseError(
            "a program has added it to the job with add_roles, and that program defines its code; "
            "restart that program's role, or run the program again"
        )
    if role.entry.code:
        raise MisuseError(
            f"{role.entry.target} was pickled at the launch, so no edit reaches it; "
            "define it at the top level of a module that the program imports, and launch again"
        )
    if assignment.is_synced:
        raise MisuseError(
            "--sync has copied the files at the launch, so no edit reaches the other hosts; "
            "launch the job again, or run it without --sync from a folder that the hosts share"
        )
    return role


def _list_project_folders(assignment: Assignment, role: RoleSpec, workdir: str) -> list[str]:
    """Return the folders that a worker searches for modules, without those of Python itself."""
    first_folder = workdir
    if role.entry.form == "script":
        script = os.path.realpath(os.path.join(workdir, role.entry.target))
        first_folder = script if os.path.isdir(script) else os.path.dirname(script)
    env = {**assignment.env, **assignment.job.global_env, **role.env}
    others = [*assignment.path, *env.get("PYTHONPATH", "").split(os.pathsep)]
    return [first_folder, *(os.path.join(workdir, folder) for folder in others if folder)]


def _refuse_outdated_preload(role: RoleSpec, sources: EntrySources) -> None:
    """Raise `MisuseError` if an edit must run before the imports that the zygote has done."""
    preload = role.preload or ()
    if not is_preload_still_safe(preload, sources):
        raise MisuseError(
            "its code now sets a variable or patches a module, which may come too late for what "
            f"was preloaded ({', '.join(preload)}); launch the job again"
        )


def _find_entry_files(role: RoleSpec, workdir: str, folders: Sequence[str]) -> list[str]:
    """Return the files of a role's entry. Raise `MisuseError` if its module is gone."""
    entry = role.entry
    if entry.form == "program":
        return []
    if entry.form == "script":
        script = os.path.join(workdir, entry.target)
        return [os.path.join(script, "__main__.py") if os.path.isdir(script) else script]

    module, _, _ = entry.target.partition(":")
    files = find_module_files(f"{module}.__main__" if entry.form == "module" else module, folders)
    is_missing = len(files) <= module.count(".")
    # Report a missing module only for our own Python. Another Python may have it among its own
    # packages.
    if is_missing and role.python is None:
        raise MisuseError(f"the module {module} is not found any more")
    return list(filter(os.path.isfile, files))


def _remove_bytecode(path: str) -> None:
    """Remove what any Python has cached of a source file.

    Python takes its cache for current if the file's size and the second of its last change are the
    same, so it can miss an edit.
    """
    cache_folder, cache_name = os.path.split(importlib.util.cache_from_source(path))
    module_name, _, _ = cache_name.partition(".")
    for cached in glob.glob(glob.escape(f"{cache_folder}/{module_name}") + ".*.pyc"):
        with suppress(OSError):  # Another host may have removed it from a shared folder.
            os.unlink(cached)


def _compile_source(source: bytes, path: str) -> ast.Module:
    """Return the syntax tree of a file. Raise `SyntaxError` where Python would."""
    # Hide the compiler's warnings, since the workers show them when they load the file.
    with warnings.catch_warnings(action="ignore"):
        tree = ast.parse(source, path)
        # Compile the tree too, since only the compiler finds errors such as a `return` outside a
        # function.
        compile(tree, path, "exec", dont_inherit=True)
    return tree


def _find_imported_files(
    tree: ast.Module, path: str, role: RoleSpec, folders: Sequence[str]
) -> list[str]:
    """Return the role's own files among those that the file at `path` imports."""
    entry_package, _, _ = role.entry.target.replace(":", ".").partition(".")
    files = []
    for name in _walk_imports(tree):
        if name.startswith("."):
            files += find_relative_module_files(name, path)
        else:
            # Among the installed packages, follow only the entry's own. Others are libraries even
            # if they are installed in editable mode, and may be huge.
            package, _, _ = name.partition(".")
            files += find_module_files(name, folders, installed=package == entry_package)
    return [file for file in files if os.path.isfile(file) and is_user_file(file)]


def _walk_imports(node: ast.AST) -> Iterator[str]:
    """Yield the dotted names that `node` imports, except those that only type checkers follow."""
    match node:
        case ast.Import():
            yield from (alias.name for alias in node.names)
        case ast.ImportFrom():
            prefix = "." * node.level + (f"{node.module}." if node.module else "")
            yield from (prefix + alias.name for alias in node.names)
        case ast.If(test=ast.Name(id="TYPE_CHECKING") | ast.Attribute(attr="TYPE_CHECKING")):
            for statement in node.orelse:
                yield from _walk_imports(statement)
        case _ if not isinstance(node, ast.expr):
            for child in ast.iter_child_nodes(node):
                yield from _walk_imports(child)
