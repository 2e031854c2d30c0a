"""Load a script or a module, and run it as the real `__main__`.

Pickling, `multiprocessing` and `inspect` then see what they see under `python script.py` or
`python -m module`. Entries that name a function or a class are loaded by `objects.py`.
"""

from __future__ import annotations

import ast
import importlib.util
import io
import os
import pkgutil
import sys
import types
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from typing import NamedTuple

from runtime.errors import MisuseError
from runtime.job import Entry
from runtime.worker.watcher.thread import import_answer_builder


class CompiledScript(NamedTuple):
    """A script or a module that is ready to run."""

    code: types.CodeType
    module: types.ModuleType
    """The `__main__` in which it is going to run."""
    rpc_names: frozenset[str]
    """The top-level functions that its source decorates with `rpc`."""

    def run(self) -> None:
        """Execute the code in its `__main__`, on the calling thread."""
        exec(self.code, vars(self.module))


def prepare_script(entry: Entry) -> CompiledScript:
    """Read and compile a script. Set `sys.argv` and `sys.path[0]` as the interpreter does.

    Raises `MisuseError` if there is no such file, and `SyntaxError` where Python would.
    """
    path = os.path.abspath(entry.target)
    sys.argv = [entry.target, *entry.args]

    # Only a folder or a zip application has an importer.
    importer = pkgutil.get_importer(path)
    if importer:
        _put_first_on_sys_path(path, always=True)
        main_spec = importer.find_spec("__main__")
        if main_spec is None:
            raise MisuseError(f"cannot run {entry.target!r}: it has no __main__.py")
        return _compile_module(main_spec, entry)

    try:
        with io.open_code(path) as file:
            source = file.read()
    except OSError as error:
        raise MisuseError(
            f"cannot read the script {entry.target!r}: {error.strerror} (looked for {path})"
        ) from None
    _put_first_on_sys_path(os.path.dirname(os.path.realpath(path)))
    code = pkgutil.read_code(io.BytesIO(source))  # The file may be a .pyc.
    if code is None:
        code = compile(source, path, "exec", dont_inherit=True)
    main = install_empty_main()
    vars(main).update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
    return CompiledScript(code, main, find_rpc_names(source))


def prepare_module(entry: Entry) -> CompiledScript:
    """Find and compile a module as `python -m` does. Raises `MisuseError` if it is missing."""
    _put_first_on_sys_path(os.getcwd())
    sys.argv = ["-m", *entry.args]
    module_spec = _find_module(entry.target)
    is_package = module_spec.submodule_search_locations is not None
    if is_package:
        module_spec = _find_module(f"{entry.target}.__main__")
    sys.argv[0] = module_spec.origin or entry.target
    return _compile_module(module_spec, entry)


def install_empty_main() -> types.ModuleType:
    """Install and return a new `__main__`, so that nothing of the fork server shows through."""
    main = types.ModuleType("__main__")
    vars(main)["__builtins__"] = sys.modules["builtins"]
    sys.modules["__main__"] = main
    # If multiprocessing was preloaded, it has stored the old `__main__` under this name for its
    # children. Replace that too.
    if "__mp_main__" in sys.modules:
        sys.modules["__mp_main__"] = main
    return main


def _find_module(name: str) -> ModuleSpec:
    """Return the spec of the module to run. Raises `MisuseError` if there is no such module."""
    try:
        module_spec = importlib.util.find_spec(name)
    except ModuleNotFoundError as error:
        if not is_module_itself_missing(error, name):
            raise
        raise MisuseError(f"cannot run module {name!r}: {error} in {describe_sys_path()}") from None
    except ValueError as error:  # The module is loaded already, and has no spec.
        raise MisuseError(f"cannot run module {name!r}: {error}") from None
    if module_spec is not None and module_spec.loader is not None:
        return module_spec
    if "." in name:
        raise MisuseError(f"cannot run module {name!r}: its package has no such module")
    raise MisuseError(f"cannot run module {name!r}: no such module in {describe_sys_path()}")


def _compile_module(module_spec: ModuleSpec, entry: Entry) -> CompiledScript:
    """Get a module's code from its loader, and give it a `__main__` with the module's metadata."""
    code = None
    get_code = getattr(module_spec.loader, "get_code", None)
    if get_code is not None:
        code = get_code(module_spec.name)
    if code is None:
        raise MisuseError(f"cannot run module {entry.target!r}: it has no Python code")

    main = install_empty_main()
    main.__spec__ = module_spec
    vars(main).update(
        __file__=module_spec.origin,
        __cached__=module_spec.cached,
        __loader__=module_spec.loader,
        __package__=module_spec.parent,
    )

    source = b""
    get_data = getattr(module_spec.loader, "get_data", None)
    if get_data and module_spec.has_location:
        source = get_data(module_spec.origin)
    return CompiledScript(code, main, find_rpc_names(source))


# -- what the source declares -----------------------------------------------------------------


def find_rpc_names(source: bytes) -> frozenset[str]:
    """Return the names of the top-level functions that `source` decorates with `rpc`.

    A script joins its job only when it has defined all of them. Otherwise a caller that came
    between two definitions would be told that the second function does not exist.
    """
    if b"rpc" not in source:
        return frozenset()
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError):
        return frozenset()
    names = set()
    for statement in tree.body:
        if not isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        if any(_is_rpc_decorator(decorator) for decorator in statement.decorator_list):
            names.add(statement.name)
    return frozenset(names)


def _is_rpc_decorator(decorator: ast.expr) -> bool:
    """Return whether a decorator is `rpc`, `x.rpc`, or a call of either."""
    if isinstance(decorator, ast.Call):
        decorator = decorator.func
    if isinstance(decorator, ast.Attribute):
        return decorator.attr == "rpc"
    return isinstance(decorator, ast.Name) and decorator.id == "rpc"


# -- the import path --------------------------------------------------------------------------


def is_module_itself_missing(error: ModuleNotFoundError, name: str) -> bool:
    """Return whether `error` says that the module `name` or a parent package is missing, rather
    than something that the module imports.
    """
    return error.name is not None and f"{name}.".startswith(f"{error.name}.")


def describe_sys_path() -> str:
    """List the folders of `sys.path`, for the message about a module that is missing."""
    return ", ".join(folder or os.getcwd() for folder in sys.path)


def find_other_runtime_package() -> str | None:
    """Return the file of the user's own package `runtime`, if `sys.path` leads to that first."""
    module_spec = PathFinder.find_spec("runtime")
    if module_spec is None or not module_spec.origin:
        return None
    # Any copy of this package counts as ours, not only the one that is loaded.
    if os.path.exists(f"{os.path.dirname(module_spec.origin)}/processes/zygote.py"):
        return None
    return module_spec.origin


def _put_first_on_sys_path(folder: str, *, always: bool = False) -> None:
    """Put the script's folder first on `sys.path`, as Python does unless it was given `-P`."""
    if always or not sys.flags.safe_path:
        sys.path.insert(0, folder)

    own_folder = os.path.join(folder, "runtime")
    if find_other_runtime_package():
        # The user has a package called `runtime` too, which `import runtime` must find from now on.
        # Our modules cannot be imported after that, so first load those that the watcher thread
        # needs, and then remove ours from `sys.modules`.
        import_answer_builder()
        our_modules = [name for name in sys.modules if name.partition(".")[0] == "runtime"]
        for name in our_modules:
            del sys.modules[name]
    elif os.path.isdir(own_folder):
        # The user's folder has no __init__.py. Add it to our package's path, so that its modules
        # can be imported as `runtime.NAME` beside ours.
        sys.modules["runtime"].__path__.append(own_folder)
