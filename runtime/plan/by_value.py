"""Pickles functions and classes with their code where the receiver cannot import them: those of a script or notebook."""

from __future__ import annotations

import functools
import inspect
import io
import linecache
import marshal
import pickle
import sys
import weakref
from contextlib import suppress
from multiprocessing.context import get_spawning_popen
from multiprocessing.reduction import ForkingPickler
from operator import attrgetter
from tokenize import TokenError
from types import CodeType, FunctionType
from typing import Any

import cloudpickle

from runtime.wire import sharded, values

_known = weakref.WeakSet[Any]()
"""Classes and functions that have left or arrived by value."""


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """For a program that drives a job: no other process has its `__main__`."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, CodeType):  # cloudpickle drops the file name, which tracebacks need
            return _code, (marshal.dumps(value), _source(value.co_filename, value))
        if type(value) is functools.cached_property:  # its lock cannot be pickled
            return type(value), (value.func,), {"attrname": value.attrname}
        if isinstance(value, functools._lru_cache_wrapper) and value.__module__ == "__main__":
            return _cached, (value.__wrapped__, value.cache_parameters())
        kind: type = type(value)
        reduce_distributed = sharded.find_reducer(kind)
        if reduce_distributed is not None:  # in a job's config, or a global of a function
            return reduce_distributed(value)
        reduced = super().reducer_override(value)
        if reduced is NotImplemented or len(reduced) < 6:
            return reduced
        _known.add(value)
        make, arguments, state, _, _, fill = reduced
        return make, arguments, (fill, state), None, None, _fill_once


class _WorkersPickler(Pickler):
    """The ranks of a script have the same `__main__`: what has a name there is sent by it."""

    def reducer_override(self, value: Any) -> Any:
        named = isinstance(value, type | FunctionType) and has_name(value) and value not in _known
        return NotImplemented if named else super().reducer_override(value)


def use(*, program: bool = False) -> None:
    """From now on this process sends code. A worker needs to once it has got some."""
    if values.PICKLER is not Pickler:
        values.PICKLER = Pickler if program else _WorkersPickler
        if not program:
            ForkingPickler.reducer_override = staticmethod(_for_child)  # type: ignore[method-assign,assignment]


def has_name(value: Any) -> bool:
    """Whether its module has it under its name."""
    try:
        return attrgetter(value.__qualname__)(sys.modules[value.__module__]) is value
    except (AttributeError, KeyError):
        return False


def _for_child(value: Any) -> Any:
    """A process that `multiprocessing` spawns has no script to find them in, so it gets them by value, too."""
    if get_spawning_popen() and isinstance(value, type | FunctionType) and value in _known:
        _WorkersPickler(stream := io.BytesIO()).dump(value)
        return pickle.loads, (stream.getvalue(),)
    return NotImplemented


@functools.lru_cache(1024)
def _source(file: str, code: CodeType) -> list[str]:
    """The lines of a definition in a notebook's cell, which is no file. Tracebacks, TorchScript and Triton read them."""
    match linecache.cache.get(file):
        case (_, None, lines, _):
            with suppress(TokenError, SyntaxError):
                return list(inspect.getblock(lines[code.co_firstlineno - 1 :]))
    return []


def _code(marshalled: bytes, source: list[str]) -> CodeType:
    code: CodeType = marshal.loads(marshalled)
    if source and values.PICKLER is not Pickler:  # the program has its cells
        file, start = code.co_filename, code.co_firstlineno - 1
        lines = linecache.getlines(file)
        lines = lines + ["\n"] * (start - len(lines))
        lines[start : start + len(source)] = source
        linecache.cache[file] = (0, None, lines, file)
    return code


def _cached(function: Any, parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _fill_once(made: Any, how: tuple[Any, Any]) -> None:
    """cloudpickle would replace the methods and attributes of a class each time that an instance of it arrives."""
    if made not in _known:
        how[0](made, how[1])
        _known.add(made)
        use()
        main = vars(sys.modules["__main__"])
        # `torch.save` and `multiprocessing` look it up by name. A script's own globals stay as they are.
        if (
            made.__module__ == "__main__"
            and values.PICKLER is not Pickler
            and "__file__" not in main
        ):
            main.setdefault(made.__qualname__, made)
