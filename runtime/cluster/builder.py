"""Provide `WorkerBuilder`, which says what each worker of a group constructs."""

from __future__ import annotations

import re
from typing import Any

from runtime.base.pickles import pickle_by_public_name
from runtime.errors import MisuseError
from runtime.job import Entry
from runtime.plan import shipping

_CLASS_PATH_PATTERN = re.compile(r"[\w.]+[.:][\w.]+")
"""Matches "pkg.mod:Class" and "pkg.mod.Class"."""


@pickle_by_public_name
class WorkerBuilder:
    """A worker class with its constructor's arguments.

    Give the worker class as "pkg.mod:Class" to avoid importing it in this program.

    A class from the script or notebook is pickled with the globals that it uses, up to 64 MiB,
    except those reached only through `globals()` or `eval`. A function passed in a call overwrites
    a worker's global only if the caller's value has changed, so running `CACHE = {}` again does not
    empty a worker's cache. Globals that share an object, such as a model and its optimizer, are
    replaced together if sent together.

    A function passed to a worker keeps the globals that it was sent with, but overlapping calls see
    the newest class attributes, and the newest values of variables assigned with `global`.
    """

    def __init__(self, worker_class: Any, /, *args: Any, **kwargs: Any) -> None:
        self.args = args
        self.kwargs = kwargs
        self.entry = _make_class_reference(worker_class)


def _make_class_reference(worker_class: Any) -> Entry:
    """Return how a worker finds the class: by its path, or pickled if it has none."""
    if isinstance(worker_class, str) and _CLASS_PATH_PATTERN.fullmatch(worker_class):
        if ":" in worker_class:
            return Entry("object", worker_class)
        module, _, name = worker_class.rpartition(".")
        return Entry("object", f"{module}:{name}")
    if not callable(worker_class):
        raise MisuseError(
            f"{worker_class!r:.60}: give a class, 'pkg.mod:Class', or "
            "WorkerBuilder(Class, arguments)"
        )
    try:
        return shipping.make_entry(worker_class)
    except ValueError as error:
        raise MisuseError(f"{worker_class!r} {error}") from None
