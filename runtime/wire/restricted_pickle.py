"""Loads a pickle that may build Python's own containers, call some functions, and do nothing else.

Restricting `find_class` is not enough. A pickle can also set the attributes and items of what it
has found or made, and through tensors and arrays that reaches any memory. So it is first loaded
with a dummy, which refuses all that, in place of each function, result and buffer. A pickle has no
branches, so it then does the same steps with the real objects.

This does not bound the time, memory or stack that a crafted pickle takes.
"""

from __future__ import annotations

import copyreg
import io
import pickle
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

from runtime.errors import WireError

Functions = Mapping[tuple[str, str], Callable[..., Any]]
"""The functions that a pickle may call, by their module and name."""


def load_restricted(pickled: bytes, buffers: Sequence[Any], functions: Functions) -> Any:
    """Load a pickle that names only `functions`, and changes neither them nor their results."""
    dummy_buffers = [_Dummy() for _ in buffers]
    dummy_functions = dict.fromkeys(functions, _DummyFunction())
    dry_run = _RestrictedUnpickler(pickled, dummy_buffers, dummy_functions)
    value = dry_run.load()
    has_taken_buffer = len(list(dry_run.unused_buffers)) < len(buffers)
    if not dry_run.has_found_function and not has_taken_buffer:
        return value
    # Free the dry run's result first, since it may be as large as the real value.
    del value, dry_run
    return _RestrictedUnpickler(pickled, buffers, functions).load()


class _Dummy:
    """An object that no opcode can change or call."""

    __slots__ = ()

    def __setstate__(self, state: object) -> NoReturn:
        raise WireError("pickle refused", "plain data cannot set the state of an object")


class _DummyFunction(_Dummy):
    __slots__ = ()

    def __call__(self, *arguments: object) -> _Dummy:
        return _Dummy()


class _RestrictedUnpickler(pickle.Unpickler):
    def __init__(self, pickled: bytes, buffers: Sequence[Any], functions: Functions) -> None:
        self.unused_buffers = iter(buffers)
        self.has_found_function = False
        self._functions = functions
        super().__init__(io.BytesIO(pickled), buffers=self.unused_buffers)
        # Clear the cache of `copyreg.add_extension`, since pickle would take an object from it
        # without asking `find_class`.
        copyreg.clear_extension_cache()

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in self._functions:
            raise WireError("pickle refused", f"plain data cannot name {module:.60}.{name:.60}")
        self.has_found_function = True
        return self._functions[module, name]
