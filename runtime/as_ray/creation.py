"""Hand an actor its class and the arguments of its constructor.

They may be large, so they stay out of the master's replicated state: the maker keeps them, and each
process of the actor fetches them. Only those of a detached actor, which outlives its maker, travel
with its role.
"""

from __future__ import annotations

import pickle
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, cast

from runtime.calls import sharing
from runtime.calls.future import Future
from runtime.calls.references.counting import Reference
from runtime.plan import shipping


class ConstructorCall(NamedTuple):
    """The user's class, and the arguments that were given to `.remote`."""

    cls: type
    args: Sequence[Any]
    kwargs: Mapping[str, Any]


class StoredConstructorCall(NamedTuple):
    """A `ConstructorCall` in the form in which it travels with the actor's role."""

    reference: Reference | None = None
    """The reference to the future that the maker keeps, or None for a detached actor."""
    pickled: bytes = b""

    def load(self) -> ConstructorCall:
        """Fetch and unpickle the call, in the actor's process."""
        if self.reference is None:
            call = pickle.loads(self.pickled)
        else:
            call = sharing.borrow(self.reference).result()
        return cast("ConstructorCall", call)


def store(
    call: ConstructorCall, *, is_detached: bool
) -> tuple[StoredConstructorCall, Future[ConstructorCall] | None]:
    """Copy `call` for a new actor. Raise `TypeError` if it cannot be pickled.

    Also return the future that the maker must keep for as long as the actor may still fetch it.
    """
    try:
        if is_detached:
            return StoredConstructorCall(pickled=shipping.pickle_for_workers(call)), None
        future = sharing.put(call)
    except ValueError as error:
        raise TypeError(f"{call.cls.__name__}.remote(): {error}") from error
    return StoredConstructorCall(reference=sharing.make_reference(future)), future
