"""Makes a stub without `@remote` raise when it is called, where it would give None.

`def generate(prompts): ...` only lends its name to `@rpc(generate)` and `group.call(generate)`. It
names no role, so calling it can reach nobody. A caller may never import the provider, so such stubs
are also looked for in each module that is called `remote_call`.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import FunctionType, ModuleType
from typing import Any

_MODULE = "remote_call"
_PLACEHOLDER = "the message"
_DOING_NOTHING = ("RESUME", "NOP", "RETURN_GENERATOR", "POP_TOP", "RETURN_VALUE")


def guard(stub: object) -> None:
    """Make `stub` raise `MisuseError`, if it is a top-level function with an empty body."""
    if not isinstance(stub, FunctionType) or not stub.__qualname__.isidentifier():
        return
    if hasattr(stub, "__rpc__") or not _is_empty(stub):
        return
    name = stub.__name__
    message = (
        f"{stub.__module__}.{name} is a stub that names no role, so calling it reaches nobody. Put "
        f'@runtime.remote("role") above it, or write RoleGroup("role").call({name}, ...)'
    )
    template = _refuse_async.__code__ if inspect.iscoroutinefunction(stub) else _refuse.__code__
    constants = tuple(message if one == _PLACEHOLDER else one for one in template.co_consts)
    vars(stub)["__signature__"] = inspect.signature(stub)
    # In place, since callers may have imported the function by name.
    stub.__code__ = template.replace(co_consts=constants, co_name=name, co_qualname=name)


def watch(enabled: bool) -> None:
    """Guard the stubs of the modules called `remote_call`: those imported now, and later ones."""
    if _FINDER in sys.meta_path:
        sys.meta_path.remove(_FINDER)
    if not enabled:
        return
    # Directly before the finder that it stands in for, so that all others keep their turn.
    finders: list[Any] = sys.meta_path
    finders.insert(finders.index(PathFinder) if PathFinder in finders else len(finders), _FINDER)
    for name, module in sys.modules.copy().items():
        if name.rpartition(".")[2] == _MODULE and module is not None:
            _guard_module(module)


def _guard_module(module: ModuleType) -> None:
    for value in list(vars(module).values()):
        if isinstance(value, FunctionType) and value.__module__ == module.__name__:
            guard(value)


def _is_empty(function: FunctionType) -> bool:
    """Tell whether the body is `...`, `pass` or a docstring."""
    for instruction in dis.get_instructions(function):
        name = instruction.opname
        gives_none = name in ("LOAD_CONST", "RETURN_CONST") and instruction.argval is None
        if not gives_none and name not in _DOING_NOTHING:
            return False
        if name in ("RETURN_VALUE", "RETURN_CONST"):
            return True
    return False


# The code of these two runs with a stub's globals, so it imports what it needs.


def _refuse(*args: Any, **kwargs: Any) -> None:
    from runtime.errors import MisuseError

    raise MisuseError("the message")


async def _refuse_async(*args: Any, **kwargs: Any) -> None:
    from runtime.errors import MisuseError

    raise MisuseError("the message")


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _guard_module(module)


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name.rpartition(".")[2] != _MODULE:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.loader.path)
        return spec


_FINDER = _Finder()
