"""Decide when a prompt that has failed is called again, and when it is at fault and is skipped.

Few errors tell whether the prompt or the workers are at fault: an engine that is down can
raise anything, and a prompt can kill its worker. So a prompt is compared with other prompts.

- Tries come in pairs. The second follows at once, and avoids the workers that keep failing.
- After a pair the prompt is *quarantined* until the workers have shown that they work. In an outage
  they do not, so nothing is held against any prompt. Its next pair is a *retest*.
- They show it by the result of a call that began after the failure. There may be none, as at the
  end of the data. So another prompt is called as a *canary*, and its result is thrown away.
- A retest that fails gives a *strike*, and enough strikes skip the prompt. One that could not reach
  what it needs gives none. The other prompts may not need that.

Retests run together, so that many bad prompts take little longer than one. But one prompt may make
others fail. So a prompt is *isolated* if a process has died, if most prompts fail, and before its
last strike. Isolated prompts take turns. One gets a strike only if it has run without the others,
and has failed right after a result, or beside a canary that then succeeds.

Once isolation has confirmed a type of error in several prompts, and has cleared no prompt, the
others with that error get their last strike together.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from dataclasses import dataclass
from typing import Any, Literal

PAUSE_S = 1.0
"""The time between a prompt's pairs of tries, and between two canaries."""
_STRIKES_TO_SKIP = 3
_SKIPS_TO_CONFIRM_ERROR = 2


@dataclass(eq=False, slots=True)
class Prompt:
    """A prompt from its first call until it is finished."""

    position: int
    outcome: Literal["open", "kept", "filtered", "skipped"] = "open"
    result: Any = None
    is_taken: bool = False
    """True once the window has counted it to a batch."""
    called_at: float = 0.0
    called_in_batch: int = 0
    calls_ahead: int = 0
    """How many calls were in flight when its last one began."""
    answered_at: float = 0.0
    failed_at: float = 0.0
    failures: int = 0
    strikes: int = 0
    results_before: int = 0
    """How many results the loop had got when this prompt was first called."""
    error_type: str | None = None
    """The type of its last error, or None if that was the loss of a process or a connection."""
    is_suspect: bool = False
    """True once one more strike would have skipped it."""


class Retries:
    """The prompts that have failed. `end` is the number of all, and `first` is the first called."""

    def __init__(self, first: int, end: int) -> None:
        self._end = end
        self._second_tries: list[Prompt] = []
        self._quarantined = deque[Prompt]()
        self._retests = set[Prompt]()
        """The retests in flight that need not take turns."""
        self._isolated = deque[Prompt]()
        self._isolated_retests = set[Prompt]()
        self._lone_retest: Prompt | None = None
        """The last isolated retest, if no other ran beside it."""
        self._max_isolated_retests = 1
        """One after a retest's failure, and one more after each success, as in TCP's slow start.

        That isolates a prompt which kills its worker, without running thousands one by one.
        """
        self._strikes_to_skip = _STRIKES_TO_SKIP
        self._skips_by_error = Counter[str | None]()
        self.failing: dict[Prompt, None] = {}
        """The prompts that have failed and have no outcome yet, by their first failure."""
        self.result_count = 0
        self._workers_were_well_at = -math.inf
        self._last_pair_failed_at = -math.inf
        self._failed_beside_canary: list[Prompt] = []
        self._next_canary_position = first - 1
        self._next_canary_at = -math.inf
        self.canary: Prompt | None = None
        self.failed_canaries = 0
        """How many canaries have given no result since any call last gave one."""

    def take_due(self, now: float) -> list[Prompt]:
        """Return the prompts that are to be called again now, and the canary if one is needed."""
        if not self.failing:
            return []
        due = self._second_tries
        self._second_tries = []
        while self._quarantined and self._may_retest(self._quarantined[0], now):
            prompt = self._quarantined.popleft()
            self._retests.add(prompt)
            due.append(prompt)

        needs_evidence = bool(self._quarantined) and _has_paused(self._quarantined[0], now)
        while self._isolated and len(self._isolated_retests) < self._max_isolated_retests:
            prompt = self._isolated[0]
            needs_evidence |= _has_paused(prompt, now) and self._are_workers_in_doubt()
            if not self._may_retest(prompt, now):
                break
            self._lone_retest = None if self._isolated_retests else prompt
            self._isolated_retests.add(prompt)
            due.append(self._isolated.popleft())

        if needs_evidence and self.canary is None and now >= self._next_canary_at:
            self.canary = Prompt(self._next_canary_position % self._end)
            due.insert(0, self.canary)
        return due

    def may_strike(self, prompt: Prompt) -> bool:
        """Return whether a failure of the prompt's call in flight may be held against it."""
        if prompt in self._retests:
            return self._is_one_of_few(prompt)
        return prompt is self._lone_retest

    def list_bad_prompts(self) -> list[Prompt]:
        """Return the prompts that keep failing while the workers seem to be well."""
        if self.failed_canaries:
            return []
        return [
            each for each in list(self.failing) if each.failures > 1 and self._is_one_of_few(each)
        ]

    def record_answer(self, prompt: Prompt, has_result: bool) -> None:
        """Note that a call has returned. A None shows nothing: it may have needed no engine."""
        if has_result:
            self._workers_were_well_at = max(self._workers_were_well_at, prompt.called_at)
            self._next_canary_position = prompt.position
            self.failed_canaries = 0
            if prompt is not self.canary:
                self.result_count += 1
        if not prompt.failures:
            return
        del self.failing[prompt]
        self._retests.discard(prompt)
        if prompt in self._isolated_retests:
            self._isolated_retests.remove(prompt)
            self._max_isolated_retests += 1
        if prompt.is_suspect:
            del self._skips_by_error[prompt.error_type]
        # Where good prompts get strikes, calls fail by chance, and it takes more to prove a fault.
        self._strikes_to_skip = max(self._strikes_to_skip, _STRIKES_TO_SKIP + 2 * prompt.strikes)

    def record_canary(self, has_result: bool, now: float) -> None:
        """Note the end of the canary."""
        assert self.canary is not None
        self.record_answer(self.canary, has_result)
        self.canary = None
        if has_result:
            self._workers_were_well_at = now
            for prompt in self._failed_beside_canary:
                prompt.strikes += 1
        else:
            self.failed_canaries += 1
            self._next_canary_at = now + PAUSE_S
            self._next_canary_position -= 1  # This prompt may be a bad one, too.
        self._failed_beside_canary.clear()

    def record_failure(
        self, prompt: Prompt, now: float, is_unreachable: bool, error_type: str | None
    ) -> bool:
        """Note that a call has failed. Return whether the prompt is to be tried again."""
        if not self.failing:
            self._skips_by_error.clear()  # The same error may have another cause this time.
        self.failing[prompt] = None
        prompt.failures += 1
        prompt.failed_at = now
        prompt.error_type = None if is_unreachable else error_type
        is_first_of_pair = prompt.failures % 2 == 1
        if is_first_of_pair and not is_unreachable:
            self._strike_if_proven(prompt)
        is_at_fault = prompt.strikes >= self._strikes_to_skip
        if is_first_of_pair and not is_at_fault:
            self._second_tries.append(prompt)
            return True

        self._last_pair_failed_at = now
        self._retests.discard(prompt)
        if prompt in self._isolated_retests:
            self._isolated_retests.remove(prompt)
            self._max_isolated_retests = 1
        if is_at_fault:
            self._record_skip(prompt, now)
        else:
            self._quarantine(prompt)
        return not is_at_fault

    def _strike_if_proven(self, prompt: Prompt) -> None:
        if prompt in self._retests:
            if len(self.failing) == 1 or not self._needs_isolation(prompt):
                prompt.strikes += 1
        elif prompt is self._lone_retest:
            if not self._are_workers_in_doubt():
                prompt.strikes += 1
            elif self.canary is not None:
                self._failed_beside_canary.append(prompt)

    def _quarantine(self, prompt: Prompt) -> None:
        prompt.is_suspect |= prompt.strikes >= self._strikes_to_skip - 1
        # No first retest is isolated, so that after an outage the whole window runs at once.
        has_had_retest = prompt.failures > 2
        if has_had_retest and self._needs_isolation(prompt):
            if not self._isolated and not self._isolated_retests:
                self._max_isolated_retests = 1
            self._isolated.append(prompt)
        else:
            self._quarantined.append(prompt)

    def _record_skip(self, prompt: Prompt, now: float) -> None:
        """Forget a prompt. If that confirms its error, end the isolation of the others with it."""
        del self.failing[prompt]
        self._skips_by_error[prompt.error_type] += 1
        if self._skips_by_error[prompt.error_type] == _SKIPS_TO_CONFIRM_ERROR:
            waiting = self._isolated
            self._isolated = deque()
            for other in waiting:
                other.failed_at = now  # The skipped prompt may just have broken the workers.
                self._quarantine(other)

    def _needs_isolation(self, prompt: Prompt) -> bool:
        if prompt.error_type is None or not self._is_one_of_few(prompt):
            return True
        is_confirmed = self._skips_by_error[prompt.error_type] >= _SKIPS_TO_CONFIRM_ERROR
        return prompt.is_suspect and not is_confirmed

    def _is_one_of_few(self, prompt: Prompt) -> bool:
        """Return whether as many other prompts have succeeded since its first call as fail now."""
        return self.result_count - prompt.results_before >= len(self.failing) - 1

    def _may_retest(self, prompt: Prompt, now: float) -> bool:
        return _has_paused(prompt, now) and self._workers_were_well_at > prompt.failed_at

    def _are_workers_in_doubt(self) -> bool:
        """Return whether an outage may have begun since the workers last showed that they work."""
        return self._workers_were_well_at <= self._last_pair_failed_at


def _has_paused(prompt: Prompt, now: float) -> bool:
    return now >= prompt.failed_at + PAUSE_S
