"""Make a stub without `@remote` raise when it is called, instead of silently returning None.

`def generate(prompts): ...` only lends its name to `@rpc(generate)` and `group.call(generate)`. It
names no role, so calling it can reach nobody. A caller may never import the provider, so such stubs
are also looked for in each module that is called `remote_call`, if the job has several roles and
uses this package.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import FunctionType, ModuleType
from typing import Any

from runtime.base.annotations import read_signature
from runtime.base.private_names import PYTHON, Feature

_STUB_MODULE_NAME = "remote_call"
"""The name of the modules in which programs keep their stubs."""

_MESSAGE_PLACEHOLDER = "the message"
"""The constant in the code of `_raise_stub_error` that `guard` replaces with the real message."""

_EMPTY_BODY_OPCODES = ("RESUME", "NOP", "RETURN_GENERATOR", "POP_TOP", "RETURN_VALUE")
"""The instructions that an empty function may have, besides loading None."""

_GUARDING = Feature(
    "guarding stubs without @remote", PYTHON, "a direct call of such a stub returns None"
)


def guard(stub: object) -> None:
    """Make an empty stub function raise `MisuseError` when it is called, instead of returning None.

    Only a top-level function with an empty body is changed.
    """
    if not isinstance(stub, FunctionType) or not stub.__qualname__.isidentifier():
        return
    if hasattr(stub, "__rpc__") or not _can_guard() or not _has_empty_body(stub):
        return
    name = stub.__name__
    message = (
        f"{stub.__module__}.{name} is a stub that names no role, so calling it reaches nobody. Put "
        f'@runtime.remote("role") above it, or write RoleGroup("role").call({name}, ...)'
    )
    template = _raise_stub_error.__code__
    if inspect.iscoroutinefunction(stub):
        template = _raise_stub_error_async.__code__
    constants = list(template.co_consts)
    constants[constants.index(_MESSAGE_PLACEHOLDER)] = message

    # The new code takes any arguments, so keep the signature for those who inspect the stub.
    vars(stub)["__signature__"] = read_signature(stub)
    # Change the function in place, since callers may have imported it by name.
    stub.__code__ = template.replace(co_consts=tuple(constants), co_name=name, co_qualname=name)


def watch_imports(enabled: bool) -> None:
    """Make the empty stubs in all modules named `remote_call` raise when they are called.

    This covers the modules that are imported already, and those that are imported later.
    """
    if _STUB_MODULE_FINDER in sys.meta_path:
        sys.meta_path.remove(_STUB_MODULE_FINDER)
    if not enabled:
        return
    # Ours goes directly before the finder that it stands in for, so all others keep their turn.
    finders: list[Any] = sys.meta_path
    position = finders.index(PathFinder) if PathFinder in finders else len(finders)
    finders.insert(position, _STUB_MODULE_FINDER)
    for name, module in sys.modules.copy().items():
        if name.rpartition(".")[2] == _STUB_MODULE_NAME and module is not None:
            _guard_stubs_in_module(module)


def _guard_stubs_in_module(module: ModuleType) -> None:
    for value in list(vars(module).values()):
        if isinstance(value, FunctionType) and value.__module__ == module.__name__:
            guard(value)


@functools.cache
def _can_guard() -> bool:
    def read_samples() -> bool:
        def empty() -> None: ...

        async def empty_async() -> None:
            """Do nothing."""

        def constant() -> int:
            return 1

        samples: list[Any] = [empty, empty_async, constant]
        are_empty = [_has_empty_body(sample) for sample in samples]
        templates = (_raise_stub_error.__code__, _raise_stub_error_async.__code__)
        have_placeholders = all(_MESSAGE_PLACEHOLDER in code.co_consts for code in templates)
        return are_empty == [True, True, False] and have_placeholders

    return _GUARDING.understands_bytecode(read_samples)


def _has_empty_body(function: FunctionType) -> bool:
    """Return whether the body of `function` is only `...`, `pass` or a docstring."""
    for instruction in dis.get_instructions(function):
        name = instruction.opname
        loads_none = name in ("LOAD_CONST", "RETURN_CONST") and instruction.argval is None
        if not loads_none and name not in _EMPTY_BODY_OPCODES:
            return False
        if name in ("RETURN_VALUE", "RETURN_CONST"):
            return True
    return False


# The code of these two runs with a stub's globals, so it imports what it needs.


def _raise_stub_error(*args: Any, **kwargs: Any) -> None:
    from runtime.errors import MisuseError

    raise MisuseError("the message")


async def _raise_stub_error_async(*args: Any, **kwargs: Any) -> None:
    from runtime.errors import MisuseError

    raise MisuseError("the message")


class _StubModuleLoader(SourceFileLoader):
    """A loader that imports a module as usual, and then makes its empty stubs raise if called."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _guard_stubs_in_module(module)


class _StubModuleFinder:
    """An import hook that has the modules called `remote_call` loaded by `_StubModuleLoader`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a stub module, or None to leave a module to the other finders."""
        if name.rpartition(".")[2] != _STUB_MODULE_NAME:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _StubModuleLoader(name, spec.loader.path)
        return spec


_STUB_MODULE_FINDER = _StubModuleFinder()
