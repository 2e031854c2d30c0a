"""Check what the package assumes about the insides of Python and of other libraries.

Any release may change a private name or a bytecode. A `Feature` that a job can do without then says
once that it is off. An operation that would give a wrong value is refused, by `require`.
`docs/contributing/patches.md` lists both.

An *owner* is an object, or the name of a module that is then imported. A name may have dots.
"""

from __future__ import annotations

import importlib
import logging
import sys
from collections.abc import Callable
from operator import attrgetter
from traceback import walk_stack
from typing import Any

from runtime.errors import RuntimeFault

logger = logging.getLogger(__name__)

PYTHON = "Python"
"""The library of all names in the standard library, and of the bytecode."""
UNKNOWN_BYTECODE = "has bytecode that peer-runtime does not know"


class Feature:
    """Something optional that depends on the insides of `library`.

    `loss` tells the user what is different while it is off.
    """

    def __init__(self, name: str, library: str, loss: str) -> None:
        self._name = name
        self._library = library
        self._loss = loss
        self._has_warned = False

    def finds(self, owner: object, *names: str) -> bool:
        """Return whether `owner` has all of `names`. If not, say that the feature is off."""
        missing = _find_missing(owner, names)
        if missing is not None:
            self.say_off(f"has no {missing}")
        return missing is None

    def understands_bytecode(self, read_samples: Callable[[], bool]) -> bool:
        """Return whether `read_samples` passes. If not, say that the feature is off."""
        is_understood = passes(read_samples)
        if not is_understood:
            self.say_off(UNKNOWN_BYTECODE)
        return is_understood

    def say_off(self, reason: str) -> None:
        """Warn, once in this process. `reason` continues a sentence about the library."""
        if self._has_warned:
            return
        self._has_warned = True
        library = _describe_library(self._library)
        logger.warning("%s is off, because %s %s: %s", self._name, library, reason, self._loss)


def require(operation: str, library: str, owner: object, *names: str) -> None:
    """Raise `RuntimeFault` unless `owner` has all of `names`, which `operation` needs."""
    missing = _find_missing(owner, names)
    if missing is not None:
        raise build_refusal(operation, library, f"has no {missing}")


def build_refusal(operation: str, library: str, reason: str) -> RuntimeFault:
    """Return the error for `operation`. `reason` continues a sentence about the library."""
    return RuntimeFault(
        f"{operation} is refused, because {_describe_library(library)} {reason}: install an "
        f"earlier version of {library}, or a later one of peer-runtime"
    )


def passes(probe: Callable[[], bool]) -> bool:
    """Return whether `probe`, which tries a library's insides on a sample, returns True."""
    try:
        return probe()
    except Exception:
        logger.debug("a probe has failed", exc_info=True)
        return False


def find_caller(kind: type) -> Any:
    """Return the innermost object of this class whose method has led here, or None.

    The libraries do not tell all of their plug-ins which object they belong to.
    """
    for frame, _ in walk_stack(sys._getframe()):
        is_method = frame.f_code.co_varnames[:1] == ("self",)
        if is_method and isinstance(frame.f_locals.get("self"), kind):
            return frame.f_locals["self"]
    return None


def _find_missing(owner: object, names: tuple[str, ...]) -> str | None:
    """Return the full name of the first thing that `owner` lacks, or None."""
    if isinstance(owner, str):
        try:
            owner = importlib.import_module(owner)
        except ImportError:
            return f"module {owner}"
    for name in names:
        try:
            attrgetter(name)(owner)
        except AttributeError:
            owner_name = getattr(owner, "__name__", type(owner).__name__)
            return f"{owner_name}.{name}"
    return None


def _describe_library(library: str) -> str:
    if library == PYTHON:
        return f"Python {sys.version.split()[0]}"
    version = getattr(sys.modules.get(library), "__version__", None)
    return f"this {library}" if version is None else f"{library} {version}"
