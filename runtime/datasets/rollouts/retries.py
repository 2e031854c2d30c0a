"""Decide when a prompt that has failed is called again, and when it is at fault and is skipped.

Few errors tell whether the prompt or the workers are at fault: an engine that is down can
raise anything, and a prompt can kill its worker. So a prompt is compared with other prompts.

- Tries come in pairs. The second follows at once, while `call_any` avoids a broken worker.
- After a pair the prompt is *quarantined* until the workers have shown that they work. In an outage
  they do not, so nothing is held against any prompt. Its next pair is a *retest*.
- They show it by the result of a call that began after the failure. There may be none, as at the
  end of the data. So another prompt is called as a *canary*, and its result is thrown away.
- A prompt gets a *strike* if its retest fails right after such a result, or beside a canary that
  then succeeds. No other retest may run meanwhile, since that one may have killed its worker.
- A retest that could not reach what it needs gives no strike. The other prompts may not need that.
- Enough strikes skip it.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import Any, Literal

PAUSE_S = 1.0
"""The time between a prompt's pairs of tries, and between two canaries."""
_STRIKES_TO_SKIP = 3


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
    failed_at: float = 0.0
    failures: int = 0
    strikes: int = 0


class Retries:
    """The prompts that have failed. `end` is the number of all, and `first` is the first called."""

    def __init__(self, first: int, end: int) -> None:
        self._end = end
        self._second_tries: list[Prompt] = []
        self._quarantined = deque[Prompt]()
        self._retests = set[Prompt]()
        self.lone_retest: Prompt | None = None
        """The last retest, if no other ran beside it. Only its failure can give a strike."""
        self._max_retests = math.inf
        """One after a retest's failure, and one more after each success, as in TCP's slow start.

        That isolates a prompt which kills its worker, without running thousands one by one.
        """
        self._strikes_to_skip = _STRIKES_TO_SKIP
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
        due = self._second_tries
        self._second_tries = []
        if not self._quarantined and not self._retests:
            self._max_retests = math.inf

        while self._quarantined and len(self._retests) < self._max_retests:
            prompt = self._quarantined[0]
            if now < prompt.failed_at + PAUSE_S:
                break
            if self._are_workers_in_doubt() and self.canary is None and now >= self._next_canary_at:
                self.canary = Prompt(self._next_canary_position % self._end)
                due.append(self.canary)
            if self._workers_were_well_at <= prompt.failed_at:
                break
            self.lone_retest = None if self._retests else prompt
            self._retests.add(prompt)
            due.append(self._quarantined.popleft())
        return due

    def record_answer(self, prompt: Prompt, has_result: bool) -> None:
        """Note that a call has returned. A None shows nothing: it may have needed no engine."""
        if has_result:
            self._workers_were_well_at = max(self._workers_were_well_at, prompt.called_at)
            self._next_canary_position = prompt.position
            self.failed_canaries = 0
        if prompt in self._retests:
            self._retests.remove(prompt)
            self._max_retests += 1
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

    def record_failure(self, prompt: Prompt, now: float, is_unreachable: bool) -> bool:
        """Note that a call has failed. Return whether the prompt is to be tried again."""
        prompt.failures += 1
        prompt.failed_at = now
        is_first_of_pair = prompt.failures % 2 == 1
        if is_first_of_pair and prompt is self.lone_retest and not is_unreachable:
            if not self._are_workers_in_doubt():
                prompt.strikes += 1
            elif self.canary is not None:
                self._failed_beside_canary.append(prompt)
        is_at_fault = prompt.strikes >= self._strikes_to_skip
        if is_first_of_pair and not is_at_fault:
            self._second_tries.append(prompt)
            return True

        self._last_pair_failed_at = now
        if prompt in self._retests:
            self._retests.remove(prompt)
            self._max_retests = 1
        if not is_at_fault:
            self._quarantined.append(prompt)
        return not is_at_fault

    def _are_workers_in_doubt(self) -> bool:
        """Return whether an outage may have begun since the workers last showed that they work."""
        return self._workers_were_well_at <= self._last_pair_failed_at
