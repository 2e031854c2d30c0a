"""Chooses which worker of a group, or which tied workers, get an item."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from typing import Any

from runtime.base.futures import wait_for_any
from runtime.calls.future import Future
from runtime.cluster.calls import CallPart, GroupCaller

STRATEGIES = ("round_robin", "least_loaded", "random")


class Balancer:
    """A *target* is the ranks that get an item together. Those that are known to be dead are left out."""

    def __init__(self, caller: GroupCaller, strategy: str) -> None:
        self._caller, self._strategy, self._turn = caller, strategy, itertools.count()

    def spread(self, items: list[CallPart], targets: list[list[int]]) -> list[CallPart]:
        """The items with their ranks."""
        targets, parts = self._living(targets), []
        load = Counter({ranks[0]: len(self._caller.open[ranks[0]]) for ranks in targets})
        for item in items:
            if self._strategy == "random":  # not by the generator that the program has seeded
                first = random.SystemRandom().randrange(len(targets))
            else:
                first = next(self._turn) % len(targets)
            ranks = targets[first]
            if self._strategy == "least_loaded":
                ranks = min(targets[first:] + targets[:first], key=lambda ranks: load[ranks[0]])
            load[ranks[0]] += 1
            parts.append(item._replace(ranks=ranks))
        return parts

    def send(
        self, method: str, items: list[CallPart], targets: list[list[int]], *, waits: bool
    ) -> list[tuple[int, Future[Any]]]:
        """If it `waits`, "least_loaded" gives each item to the next that is free, until one dies."""
        sent = []
        left = items[::-1]
        lost = set(self._caller.lost)
        while left and waits and self._strategy == "least_loaded" and self._caller.lost == lost:
            loads = [list(self._caller.open[ranks[0]]) for ranks in self._living(targets)]
            if all(loads):
                wait_for_any(list(itertools.chain(*loads)))
            sent += self._caller.send(method, self.spread([left.pop()], targets))
        return sent + self._caller.send(method, self.spread(left[::-1], targets))

    def _living(self, targets: list[list[int]]) -> list[list[int]]:
        return [ranks for ranks in targets if self._caller.lost.isdisjoint(ranks)] or targets
