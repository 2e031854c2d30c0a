"""Learn how often a loop's prompts fail, to judge those that fail now.

All rates are means of the recent past, so what an outage or an unlucky prompt adds is forgotten.
"""

from __future__ import annotations

import math
from typing import NamedTuple

_MIN_STRIKES_TO_SKIP = 3
_RISK_OF_WRONG_SKIP = 1e-9
"""How likely it may be that chance alone gets a healthy prompt skipped."""
_MAX_CHANCE = 0.7
"""Without a limit, a worker that fails every first try would keep all bad prompts for ever."""
_MEMORY = 200
"""The prompts that a rate looks back on, roughly."""
_WINDOWS_OF_MEMORY_FOR_SKIPS = 8
"""Skips are rare, and those of one window may all come at its end."""
_WINDOWS_BEFORE_SKIPS_ARE_KNOWN = 24
_ASSUMED_BAD_SHARE = 0.01
"""Until skips are known, at least this share of bad prompts counts as usual."""


class PastOutcomes(NamedTuple):
    """What a loop had seen at some moment."""

    finished_count: int
    skipped_share: float


NO_PAST = PastOutcomes(0, 0.0)


class _RecentMean:
    """The mean of all values up to `memory` of them, and then an exponential moving average."""

    def __init__(self, memory: int) -> None:
        self._memory = memory
        self._count = 0
        self.value = 0.0

    def add(self, value: float, count: int = 1) -> None:
        self._count = min(self._count + count, self._memory)
        self.value += (value - self.value) * min(count / self._count, 1)


class FailureRates:
    """The recent past of a loop that has `capacity` prompts in flight."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._needed_second_try = _RecentMean(_MEMORY)
        """A share of the prompts that needed at most two tries, which leaves out outages."""
        self._had_strike = _RecentMean(_MEMORY)
        self._was_skipped = _RecentMean(max(_MEMORY, _WINDOWS_OF_MEMORY_FOR_SKIPS * capacity))
        self._call_s = _RecentMean(_MEMORY)
        self.past = NO_PAST

    @property
    def call_s(self) -> float:
        """The mean time from a call until the loop has its result."""
        return self._call_s.value

    def record_outcomes(self, finished: int, skipped: int) -> None:
        """Count prompts that have an outcome, in this loop or in an earlier one over them."""
        if finished:
            self._was_skipped.add(skipped / finished, finished)
            self.past = PastOutcomes(self.past.finished_count + finished, self._was_skipped.value)

    def record_call(self, seconds: float) -> None:
        self._call_s.add(seconds)

    def record_result(self, failures: int, strikes: int) -> None:
        """Count a prompt that has given a result after so many failures and strikes."""
        if failures <= 1:
            self._needed_second_try.add(failures)
        self._had_strike.add(strikes > 0)

    def count_strikes_to_skip(self) -> int:
        """Return how many strikes show that a prompt has not just been unlucky."""
        # A strike takes three failures in a row, which gives a second estimate of the chance. It
        # is too high if a few prompts fail often, and the first is if one prompt kills workers.
        chance = min(self._estimate_chance(), self._had_strike.value ** (1 / 3))
        if chance == 0:
            return _MIN_STRIKES_TO_SKIP
        failures = math.log(_RISK_OF_WRONG_SKIP, chance)
        # The first strike comes with the third failure, and another with each further pair.
        strikes = math.ceil((failures - 1) / 2)
        return max(strikes, _MIN_STRIKES_TO_SKIP)

    def count_usual(self, failures: int, since: PastOutcomes, failing_count: int) -> float:
        """Return how many prompts may have so many failures while nothing is down.

        It judges the `failing_count` open prompts, and those that have finished after `since`.
        """
        prompt_count = self.past.finished_count - since.finished_count + failing_count
        # Results come before skips, so the present share is too low while the suspects are open.
        bad_share = max(since.skipped_share, self.past.skipped_share)
        if self.past.finished_count < _WINDOWS_BEFORE_SKIPS_ARE_KNOWN * self._capacity:
            bad_share = max(bad_share, _ASSUMED_BAD_SHARE)
        bad_count = bad_share * prompt_count
        unlucky_count = self._estimate_chance() ** failures * self._capacity
        expected = bad_count + unlucky_count
        # The count has a Poisson distribution, whose standard deviation is the root of its mean.
        return 1 + expected + 3 * math.sqrt(expected)

    def _estimate_chance(self) -> float:
        """Return how likely a healthy prompt's call is to fail."""
        # For each first try that succeeds, that many second tries do.
        second_tries = self._needed_second_try.value
        first_tries = 1 - second_tries
        return min(second_tries / first_tries, _MAX_CHANCE) if first_tries else _MAX_CHANCE
