"""Find actors of a role without looking at all of them, as a request of one host or rank must.

An index is derived from its role, and changes no result. So it is never copied to a voter. The
simulator checks that no index is ever outdated.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

from runtime.control.membership.records import Actor, Role

ActorTest = Callable[[Actor], bool]


class RoleIndex:
    """The actors of one role. It is valid until one of them is added, moved or removed."""

    def __init__(self, role: Role) -> None:
        self._actors = role.actors
        self.actors_by_node: dict[int, list[Actor]] = {}
        for actor in role.actors:
            self.actors_by_node.setdefault(actor.node, []).append(actor)
        self._last_found_ranks: dict[ActorTest, int] = {}

    def has_actor(self, test: ActorTest) -> bool:
        """Return whether any actor passes `test`, which must not be a new function each time."""
        # Resume the search at the rank where it last succeeded. While the ranks end one by one, in
        # any order, all searches together then test each rank only about once.
        start = self._last_found_ranks.get(test, 0)
        for rank in chain(range(start, len(self._actors)), range(start)):
            if test(self._actors[rank]):
                self._last_found_ranks[test] = rank
                return True
        return False
