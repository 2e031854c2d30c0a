"""Tell under which weights the work at hand was handed out, by a queue's items or by a call.

A queue's backlog outlives a trainer, and may name steps that a resume has undone. Only the origin
of such a step tells it from the same step of the resumed trainer, which is still to come.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from runtime.base.waits import current_handler
from runtime.base.weight_versions import ItemOrigin, PublicationId, UsedWeights


@dataclass
class WorkOrigin:
    """What the maker of some items or of a call had published or received."""

    publication: PublicationId
    is_published: bool
    """False if the maker had only received the weights, as an engine has for its samples."""
    unserved_count: int
    """For how many of those items or calls no update of these weights has returned yet."""

    def note_reply(self, used: Iterable[UsedWeights]) -> None:
        """Count an item as served if a call for it has succeeded with the resumed weights.

        The item has then named no undone step. It may just be a trainer's report to a controller,
        whose later calls must be able to wait for the resumed trainer.
        """
        if any(each.is_from_update and each.publication.undoes(self.publication) for each in used):
            self.unserved_count -= 1


_Origins = dict[str, WorkOrigin]

taken: _Origins = {}
"""The origins of the items that any thread or task has taken last, by the weights' names."""
_taken_here = ContextVar[tuple[Any, _Origins]]("taken_here", default=(None, {}))
"""The same for this thread or task, with the handler in which it has taken them."""


def record_taken(item_origins: Iterable[ItemOrigin], item_count: int) -> None:
    """Note the origins of the items of one get."""
    # Keep each name's highest version, since a resume undoes that one first.
    ordered = sorted(item_origins, key=lambda each: (each.publication.version, each.publication))
    origins = {each.publication.name: WorkOrigin(*each, item_count) for each in ordered}
    taken.update(origins)
    _taken_here.set((current_handler.get(), origins))


def find_work_origins() -> _Origins:
    """Return the origins of the work that the calling code does.

    This task's own items take precedence over its handler's call. Without either, the items of any
    task or thread count, since they may have been passed on to this one.
    """
    origins = taken.copy()
    handler = current_handler.get()
    if handler is not None:
        updated_names = {each.name for each in handler.updated_weights}
        for each in (*handler.caller_weights, *handler.caller_origins):
            unserved_count = 0 if each.name in updated_names else 1
            origins[each.name] = WorkOrigin(each, True, unserved_count)
    # Compare the handlers, since each inherits the context of the code that has run before it.
    taking_handler, own_origins = _taken_here.get()
    return origins | own_origins if taking_handler is handler else origins


def list_passed_on(own_names: Container[str]) -> tuple[WorkOrigin, ...]:
    """Return the origins that a call carries, if its caller publishes the weights `own_names`."""
    # Leave out the origins of samples. A controller that reads those chooses its own steps.
    return tuple(
        origin
        for name, origin in find_work_origins().items()
        if origin.is_published and origin.unserved_count > 0 and name not in own_names
    )
