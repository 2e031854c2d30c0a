"""Hand a worker the function of a task.

As in Ray, a function is copied once, at its first call, and a worker keeps its copy for later
tasks. So what a task leaves in the function's closure or globals, such as a cache or the state of a
random generator, is there for the next task in that worker.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any, NamedTuple

from runtime.as_ray import session
from runtime.calls import sharing
from runtime.calls.future import Future
from runtime.calls.references.counting import Reference

_MAX_KEPT_FUNCTIONS = 128
"""A worker keeps so many functions. Some programs define a new one for each task."""


class StoredFunction(NamedTuple):
    """The copy of a function, in the process that starts its tasks."""

    future: Future[Callable[..., Any]]
    """Each task holds this until it has ended, since its worker may have to fetch the function."""
    reference: Reference
    owner: session.RaySession


class FunctionStore:
    """Keeps the copy of one function, whatever options it is called with."""

    def __init__(self) -> None:
        self._stored: StoredFunction | None = None
        self._lock = threading.Lock()

    def store_once(self, function: Callable[..., Any]) -> StoredFunction:
        """Return this session's copy of `function`. Raise `MisuseError` if it cannot be pickled."""
        current = session.ensure_started()
        with self._lock:
            if self._stored is None or self._stored.owner is not current:
                future = sharing.put(function)
                self._stored = StoredFunction(future, sharing.make_reference(future), current)
            return self._stored

    def __reduce__(self) -> tuple[Any, ...]:
        # Unpickle as an empty store. The receiving process then stores its own copy of the
        # function, which is not lost when this process ends.
        return FunctionStore, ()


@functools.lru_cache(maxsize=_MAX_KEPT_FUNCTIONS)
def fetch_function(reference: Reference) -> Callable[..., Any]:
    """Return this worker's copy of a function, and fetch it from its owner the first time."""
    function: Callable[..., Any] = sharing.borrow(reference).result()
    return function
