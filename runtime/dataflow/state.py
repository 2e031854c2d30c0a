"""Decide whether an operator can hold state, which a restart of its process would lose.

Nothing tells whether an operator changes what it can reach. So it counts as free of state only if
all of that is constant: its closure, its defaults, its bound arguments and its globals. The globals
and the classes of installed libraries are not followed.
"""

from __future__ import annotations

import dataclasses
import dis
import enum
import inspect
import logging
import re
import sys
from collections.abc import Iterator
from functools import partial
from numbers import Number
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType, NoneType
from typing import Any

from runtime.base.user_program.user_code import is_user_file

_CONSTANT_TYPES = (
    NoneType,
    Number,
    str,
    bytes,
    range,
    enum.Enum,
    PurePath,
    re.Pattern,
    ModuleType,
    logging.Logger,
)


def has_state(operator: Any) -> bool:
    """Return whether `operator` is an object, makes one, or can reach a value that may change."""
    function = operator
    while isinstance(function, partial):
        function = function.func
    if inspect.isclass(function):
        return function.__module__ != "builtins"  # One such as `str` is used as a function.
    if not inspect.isroutine(function):
        return True
    return not _ConstantCheck().is_constant(operator)


class _ConstantCheck:
    """Follows the values that a function can reach."""

    def __init__(self) -> None:
        self._seen: dict[int, object] = {}
        """The values that were followed, by id. Keeping them keeps their ids from being reused."""

    def is_constant(self, value: Any) -> bool:
        """Return whether neither `value` nor anything that it refers to can change."""
        if isinstance(value, _CONSTANT_TYPES) or id(value) in self._seen:
            return True
        self._seen[id(value)] = value
        if isinstance(value, tuple | frozenset):
            return all(map(self.is_constant, value))
        if isinstance(value, partial):
            return self.is_constant((value.func, *value.args, *value.keywords.values()))
        if isinstance(value, FunctionType):
            return self._is_function_constant(value)
        if inspect.isclass(value):
            return not _is_users(sys.modules.get(value.__module__)) or not _has_class_variables(
                value
            )
        if inspect.isroutine(value):
            return self.is_constant(getattr(value, "__self__", None))
        if hasattr(value, "__dataclass_params__") and value.__dataclass_params__.frozen:
            fields = dataclasses.fields(value)
            return self.is_constant(tuple(getattr(value, field.name) for field in fields))
        return False

    def _is_function_constant(self, function: FunctionType) -> bool:
        is_users = function.__module__ == "__main__" or is_user_file(function.__code__.co_filename)
        if not is_users and "<locals>" not in function.__qualname__:
            return True
        if any(not name.startswith("__") for name in vars(function)):
            return False
        reachable = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        free_names = function.__code__.co_freevars
        module = None
        for instruction in _walk_instructions(function.__code__):
            name = instruction.argval
            # Follow `helpers.NAME` too, where the last instruction has loaded a module.
            if module is not None and instruction.opname == "STORE_ATTR":
                return False
            if module is not None and instruction.opname in ("LOAD_ATTR", "LOAD_METHOD"):
                reachable.append(vars(module).get(name))
            module = None
            if instruction.opname == "STORE_DEREF" and name in free_names:
                return False
            if is_users and instruction.opname == "STORE_GLOBAL":
                return False
            if is_users and instruction.opname == "LOAD_GLOBAL":
                value = function.__globals__.get(name)
                reachable.append(value)
                module = value if isinstance(value, ModuleType) and _is_users(value) else None
        try:
            reachable += [cell.cell_contents for cell in function.__closure__ or ()]
        except ValueError:  # A variable of the closure has no value yet.
            return False
        return all(map(self.is_constant, reachable))


def _is_users(module: ModuleType | None) -> bool:
    """Return whether a module is the user's own. None stands for one that has come by value."""
    if module is None or module.__name__ == "__main__":
        return True
    return is_user_file(vars(module).get("__file__") or "")


def _has_class_variables(cls: type) -> bool:
    """Return whether a class has data of its own, other than members and defaults of fields."""
    if issubclass(cls, enum.Enum | tuple) or dataclasses.is_dataclass(cls):
        return False
    return any(
        not name.startswith(("__", "_abc_")) and not hasattr(value, "__get__")
        for name, value in vars(cls).items()
    )


def _walk_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of `code`, and of the functions and comprehensions inside it."""
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk_instructions(constant)
