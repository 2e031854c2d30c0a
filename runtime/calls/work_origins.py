"""Tell under which weights the work at hand was handed out, by a queue's items or by a call.

A queue's backlog outlives a trainer, and may name steps that a resume has undone. Only the origin
of such a step tells it from the same step of the resumed trainer, which is still to come.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING

from runtime.base.weight_versions import PublicationId
from runtime.calls.handlers.handler_context import current_handler

if TYPE_CHECKING:
    from runtime.calls.handlers.incoming import IncomingCall


@dataclass
class WorkOrigin:
    """What the maker of some items or of a call had published or received."""

    publication: PublicationId
    unserved_count: int
    """For how many of those items or calls no update of these weights has returned yet."""


_Origins = dict[str, WorkOrigin]

taken: _Origins = {}
"""The origins of the items that any thread or task has taken last, by the weights' names."""
_taken_here = ContextVar[tuple["IncomingCall | None", _Origins]]("taken_here", default=(None, {}))
"""The same for this thread or task, with the handler in which it has taken them."""


def record_taken(publications: Iterable[PublicationId], item_count: int) -> None:
    """Note the origins of the items of one get."""
    # Keep each name's highest version, since a resume undoes that one first.
    ordered = sorted(publications, key=lambda each: (each.version, each.number))
    origins = {each.name: WorkOrigin(each, item_count) for each in ordered}
    taken.update(origins)
    _taken_here.set((current_handler.get(), origins))


def find_origins() -> _Origins:
    """Return the origins of the work that the calling code does.

    Items that this task has taken count before its handler's call. Those of other tasks and threads
    count last, since they may have been passed on to this one.
    """
    origins = taken.copy()
    handler = current_handler.get()
    if handler is not None:
        updated_names = {each.name for each in handler.updated_weights}
        for each in (*handler.caller_weights, *handler.caller_origins):
            origins[each.name] = WorkOrigin(each, int(each.name not in updated_names))
    # Compare the handlers, since each inherits the context of the code that has run before it.
    taking_handler, own_origins = _taken_here.get()
    return origins | own_origins if taking_handler is handler else origins


def list_passed_on(published_names: Iterable[str]) -> tuple[PublicationId, ...]:
    """Return the origins for a call. A sender's calls name what it has published instead."""
    origins = find_origins()
    return tuple(origins[name].publication for name in origins.keys() - published_names)
