"""Notice when more prompts keep failing than is usual for a loop, and time the wait for them.

A tool that only some prompts need may be down. Their failures look just like those of bad prompts,
and only time tells the two apart. If the wait is in vain, their skips make such a share usual.
"""

from __future__ import annotations

import math

from runtime.datasets.rollouts.failure_rates import FailureRates, PastOutcomes

_TRIES_PER_PAIR = 2
_MAX_WAIT_S = 1800.0
_CALLS_TO_WAIT_PER_PROMPT = 20
"""For each suspect above the usual number, the wait lasts as long as this many mean calls."""
_CALLS_TO_WAIT_AT_FIRST = 100
"""The longest wait of a new loop, in mean calls, since bad data is more likely there than an
outage. Each finished prompt raises this limit by one.
"""


class SurgeWatch:
    """Counts the *suspects*: the prompts that have failed a pair of tries, and have no outcome."""

    def __init__(self, rates: FailureRates) -> None:
        self._rates = rates
        self.suspects = set[int]()
        self._retested_suspects = set[int]()
        self._began_at = math.inf
        self.is_waiting = False

    def add_suspect(self, position: int, has_had_retest: bool) -> None:
        self.suspects.add(position)
        if has_had_retest:
            self._retested_suspects.add(position)

    def discard_suspect(self, position: int) -> None:
        self.suspects.discard(position)
        self._retested_suspects.discard(position)

    def update(self, now: float, since: PastOutcomes, failing_count: int) -> None:
        """Set `is_waiting`. `since` is the past of the prompt that has been failing longest."""
        usual = self._rates.count_usual(_TRIES_PER_PAIR, since, failing_count)
        usual_retested = self._rates.count_usual(2 * _TRIES_PER_PAIR, since, failing_count)
        # The first count shows an outage sooner, and the second also among many chance failures.
        excess = max(len(self.suspects) - usual, len(self._retested_suspects) - usual_retested)
        if excess <= 0:
            self._began_at = math.inf
            self.is_waiting = False
            return
        # The time counts from the first retest. Until then, all calls may have failed.
        if self._retested_suspects:
            self._began_at = min(self._began_at, now)
        calls = min(
            _CALLS_TO_WAIT_PER_PROMPT * excess, _CALLS_TO_WAIT_AT_FIRST + since.finished_count
        )
        wait_s = min(calls * self._rates.call_s, _MAX_WAIT_S)
        self.is_waiting = now <= self._began_at + wait_s
