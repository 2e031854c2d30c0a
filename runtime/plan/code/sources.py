"""Send code objects with their file name and, from a notebook's cell, with their source.

Tracebacks, TorchScript and Triton read both. cloudpickle drops the name, and a cell is no file.
"""

from __future__ import annotations

import functools
import inspect
import linecache
import marshal
from contextlib import suppress
from tokenize import TokenError
from types import CodeType
from typing import Any

from runtime.plan.code.arrivals import Arrival


def reduce_code(code: CodeType, arrival: Any) -> tuple[Any, ...]:
    """Reduce a code object. `arrival` is the stand-in for the receiver's `Arrival`."""
    return _make_code, (arrival, marshal.dumps(code), _read_notebook_source(code.co_filename, code))


@functools.lru_cache(1024)
def _read_notebook_source(file: str, code: CodeType) -> list[str]:
    """Return the lines of a definition in a notebook's cell, or none for one in a file."""
    match linecache.cache.get(file):
        case (_, None, lines, _):
            with suppress(TokenError, SyntaxError):
                return list(inspect.getblock(lines[code.co_firstlineno - 1 :]))
    return []


def _make_code(arrival: Arrival, marshalled: bytes, source: list[str]) -> CodeType:
    """Rebuild a code object, and put its `source` where `linecache` finds it."""
    code: CodeType = marshal.loads(marshalled)
    # Skip this in the program that drives the job, which already has the source of its notebook
    # cells.
    if source and not arrival.is_program:
        file = code.co_filename
        start = code.co_firstlineno - 1
        lines = linecache.getlines(file)
        lines = lines + ["\n"] * (start - len(lines))
        lines[start : start + len(source)] = source
        linecache.cache[file] = (0, None, lines, file)
    return code
