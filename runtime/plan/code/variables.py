"""Find the globals that a function uses, and those that the functions of its module assign."""

from __future__ import annotations

import builtins
import dataclasses
import dis
import functools
import inspect
import traceback
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from runtime.base import private_names
from runtime.plan.code import modules

_BUILTINS_THAT_SEE_GLOBALS = {"eval", "exec", "globals"}

_GLOBAL_ASSIGNMENT_OPCODES = ("STORE_GLOBAL", "DELETE_GLOBAL")
_CLASS_LOAD_OPCODES = ("LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
"""These look in the namespace of a class that is being defined, and then in the globals."""
_MAX_WRAPPER_DEPTH = 16
_SAMPLE_SOURCE = """
def sample():
    global b, c
    b = a
    del c
    d()
    class Local:
        attribute = e
"""
"""A function that names globals in each of the ways that this module looks for."""

LRU_CACHE_TYPE: Any = type(functools.lru_cache(repr))


class GlobalNames(NamedTuple):
    """The globals that a function names, also in the functions and classes inside it."""

    used: tuple[str, ...]
    assigned: frozenset[str]


@functools.lru_cache(maxsize=4096)
def find_global_names(code: CodeType) -> GlobalNames:
    """Return the globals that `code` uses, and those among them that it assigns or deletes."""
    if not _can_read_global_names():
        # Refuse to send the function. The receiver would run it with globals that are missing or
        # out of date.
        raise private_names.build_refusal(
            "sending a function that workers cannot import",
            private_names.PYTHON,
            private_names.UNKNOWN_BYTECODE,
        )
    return _read_global_names(code)


@functools.cache
def _can_read_global_names() -> bool:
    def read_sample() -> bool:
        namespace: dict[str, Any] = {}
        exec(_SAMPLE_SOURCE, namespace)
        names = _read_global_names(namespace["sample"].__code__)
        return names == GlobalNames(used=("a", "b", "c", "d", "e"), assigned=frozenset("bc"))

    return private_names.passes(read_sample)


def _read_global_names(code: CodeType) -> GlobalNames:
    used = set()
    assigned = set()
    # Python itself reads these two names in the body of a class, so they do not count as used
    # globals.
    class_names = {"__name__", "__annotations__"}
    for instruction in dis.get_instructions(code):
        if instruction.opname in _GLOBAL_ASSIGNMENT_OPCODES:
            assigned.add(instruction.argval)
        elif instruction.opname == "LOAD_GLOBAL":
            used.add(instruction.argval)
        elif instruction.opname == "STORE_NAME":
            class_names.add(instruction.argval)
        elif instruction.opname in _CLASS_LOAD_OPCODES and instruction.argval not in class_names:
            used.add(instruction.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            inner = _read_global_names(constant)
            used.update(inner.used)
            assigned.update(inner.assigned)
    return GlobalNames(tuple(sorted(used | assigned)), frozenset(assigned))


def read_globals(function: FunctionType) -> dict[str, Any]:
    """Return the globals that are pickled together with `function`."""
    if modules.find_library_of_function(function):
        return {}
    namespace = function.__globals__
    names = [name for name in find_global_names(function.__code__).used if name in namespace]
    return {name: modules.refer_to_process_state(namespace[name]) for name in names}


def is_method_without_globals(function: FunctionType) -> bool:
    """Return whether `function` is a method that uses no global of its module.

    Its receiver need not import that module, which may call the receiver while it is imported.
    """
    qualname = function.__code__.co_qualname
    if "." not in qualname or "<locals>" in qualname:
        return False
    builtin_names = vars(builtins).keys() - function.__globals__.keys() - _BUILTINS_THAT_SEE_GLOBALS
    return builtin_names.issuperset(find_global_names(function.__code__).used)


def find_assigned_globals(namespace: dict[str, Any]) -> set[str]:
    """Return the globals that the functions and classes in a module's `namespace` assign.

    A function that is running, such as `main`, is the program's own, and does not count.
    """
    members = list(namespace.values())
    for value in list(members):
        # Avoid `isinstance`, which asks a lazy proxy for its `__class__` and so runs the proxy's
        # code.
        if issubclass(type(value), type) and value.__module__ == namespace.get("__name__"):
            members.extend(vars(value).values())
    functions: list[FunctionType] = []
    for member in members:
        functions.extend(unwrap(member))
    own_code = [function.__code__ for function in functions if function.__globals__ is namespace]
    assigning = [code for code in own_code if find_global_names(code).assigned]
    assigned: set[str] = set()
    for code in assigning:
        if not _is_running(code):
            assigned.update(find_global_names(code).assigned)
    return assigned


def _is_running(code: CodeType) -> bool:
    """Return whether the calling thread is inside of `code`."""
    return any(frame.f_code is code for frame, _ in traceback.walk_stack(inspect.currentframe()))


def is_made_by_dataclass(member: Any) -> bool:
    """Return whether `member` is a method that `dataclasses` has compiled, or a wrapper of one."""
    prefix = _find_dataclass_method_prefix()
    return any(part.__code__.co_qualname.startswith(prefix) for part in unwrap(member))


@functools.cache
def _find_dataclass_method_prefix() -> str:
    """Return the private name of the function inside which `dataclasses` compiles its methods."""
    sample: Any = dataclasses.make_dataclass("Sample", [])
    qualified_name: str = sample.__init__.__code__.co_qualname
    return qualified_name.partition(".")[0]


def unwrap(member: Any) -> Iterator[FunctionType]:
    """Yield the functions that a function, property or decorated method consists of."""
    for _ in range(_MAX_WRAPPER_DEPTH):
        kind = type(member)
        if kind is FunctionType:
            yield member
            member = vars(member).get("__wrapped__")
        elif kind in (staticmethod, classmethod, LRU_CACHE_TYPE):
            member = member.__wrapped__
        elif kind is property:
            member = member.fget
        else:
            return
