"""Decide when a prompt that has failed is called again, and when it is at fault and is skipped.

An error does not tell whether the prompt or the workers are at fault: an engine that is down can
raise anything, and a prompt can kill its worker. So only a comparison with other prompts counts.

- Tries come in pairs. The second follows at once, while `call_any` avoids a broken worker.
- After a pair the prompt is a *suspect*, and waits until the workers have shown that they work. In
  an outage they do not, so nothing is held against any prompt.
- They show it by the result of a call that began after the failure. There may be none, as at the
  end of the data. So a *probe* calls another prompt, and its result is thrown away.
- A suspect gets a *strike* if it fails again right after such a result, or beside a probe that then
  succeeds. No other suspect may run meanwhile, since that one may have killed its worker.
- Enough strikes skip it.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import Any, Literal

PAUSE_S = 1.0
"""The time between a suspect's pairs of tries, and between two probes."""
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
        self._waiting_suspects = deque[Prompt]()
        self._running_suspects = set[Prompt]()
        self._lone_suspect: Prompt | None = None
        self._max_running_suspects = math.inf
        """One after a suspect's failure, and one more after each success, as in TCP's slow start.

        That isolates a prompt which kills its worker, without running thousands one by one.
        """
        self._strikes_to_skip = _STRIKES_TO_SKIP
        self._workers_were_well_at = -math.inf
        self._last_pair_failed_at = -math.inf
        self._failed_beside_probe: list[Prompt] = []
        self._next_probe_position = first - 1
        self._next_probe_at = -math.inf
        self.probe: Prompt | None = None
        self.failed_probes = 0
        """How many probes have given no result since any call last gave one."""

    def take_due(self, now: float) -> list[Prompt]:
        """Return the prompts that are to be called again now, and the probe if one is needed."""
        due = self._second_tries
        self._second_tries = []
        if not self._waiting_suspects and not self._running_suspects:
            self._max_running_suspects = math.inf

        while self._waiting_suspects and len(self._running_suspects) < self._max_running_suspects:
            suspect = self._waiting_suspects[0]
            if now < suspect.failed_at + PAUSE_S:
                break
            if self._are_workers_in_doubt() and self.probe is None and now >= self._next_probe_at:
                self.probe = Prompt(self._next_probe_position % self._end)
                due.append(self.probe)
            if self._workers_were_well_at <= suspect.failed_at:
                break
            self._lone_suspect = None if self._running_suspects else suspect
            self._running_suspects.add(suspect)
            due.append(self._waiting_suspects.popleft())
        return due

    def record_answer(self, prompt: Prompt, has_result: bool) -> None:
        """Note that a call has returned. A None shows nothing: it may have needed no engine."""
        if has_result:
            self._workers_were_well_at = max(self._workers_were_well_at, prompt.called_at)
            self._next_probe_position = prompt.position
            self.failed_probes = 0
        if prompt in self._running_suspects:
            self._running_suspects.remove(prompt)
            self._max_running_suspects += 1
        # Where good prompts get strikes, calls fail by chance, and it takes more to prove a fault.
        self._strikes_to_skip = max(self._strikes_to_skip, _STRIKES_TO_SKIP + 2 * prompt.strikes)

    def record_probe(self, has_result: bool, now: float) -> None:
        """Note the end of the probe."""
        assert self.probe is not None
        self.record_answer(self.probe, has_result)
        self.probe = None
        if has_result:
            self._workers_were_well_at = now
            for suspect in self._failed_beside_probe:
                suspect.strikes += 1
        else:
            self.failed_probes += 1
            self._next_probe_at = now + PAUSE_S
            self._next_probe_position -= 1  # This prompt may be a bad one, too.
        self._failed_beside_probe.clear()

    def record_failure(self, prompt: Prompt, now: float) -> bool:
        """Note that a call has failed. Return whether the prompt is to be tried again."""
        prompt.failures += 1
        prompt.failed_at = now
        is_first_of_pair = prompt.failures % 2 == 1
        if is_first_of_pair and prompt is self._lone_suspect:
            if not self._are_workers_in_doubt():
                prompt.strikes += 1
            elif self.probe is not None:
                self._failed_beside_probe.append(prompt)
        is_at_fault = prompt.strikes >= self._strikes_to_skip
        if is_first_of_pair and not is_at_fault:
            self._second_tries.append(prompt)
            return True

        self._last_pair_failed_at = now
        if prompt in self._running_suspects:
            self._running_suspects.remove(prompt)
            self._max_running_suspects = 1
        if not is_at_fault:
            self._waiting_suspects.append(prompt)
        return not is_at_fault

    def _are_workers_in_doubt(self) -> bool:
        """Return whether an outage may have begun since the workers last showed that they work."""
        return self._workers_were_well_at <= self._last_pair_failed_at
