"""Find the prompt that kills workers, within three deaths and without blaming another prompt.

A death fails all calls of its worker, which are its *victims*. They are repeated at once. A victim
of two deaths is a *suspect*. Suspects get their third try one at a time, while other prompts go on.
If that try ends in a death too, and all other victims of that death then succeed, the suspect is
the *culprit*. Its deaths then count against no other prompt.

A death whose victims all succeed was chance. While such deaths keep happening, three of them may
hit a healthy prompt, so deaths are then left to the slower rules of `retries.py`.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable
from typing import NamedTuple

from runtime.datasets.rollouts.failure_rates import FailureRates

_DEATHS_OF_SUSPECT = 2
_MAX_TURNS_S = 600.0
"""Suspects that would take longer one at a time run in groups, which costs a fourth death."""
_MEMORY_CALLS = 100
"""A death is recent for the time of so many mean calls."""


class _ProcessDeath(NamedTuple):
    worker: str
    incident: int
    """Deaths without a pause between them, as those of a gang or a host, share this number."""


class Suspects[Prompt]:
    """The prompts that were in flight when a worker died."""

    def __init__(self, rates: FailureRates, pause_s: float) -> None:
        self._rates = rates
        self._pause_s = pause_s
        self.incident = 0
        """The number of the latest incident, or 0 if no worker has died."""
        self._explained_incidents = set[int]()
        self._last_loss_at = -math.inf
        self._deaths_by_prompt = defaultdict[Prompt, list[_ProcessDeath]](list)
        self._victims_by_death = defaultdict[_ProcessDeath, set[Prompt]](set)
        self._chance_death_times = deque([-math.inf], maxlen=2)
        self._due: list[Prompt] = []
        self.waiting = deque[Prompt]()
        self.running = set[Prompt]()
        self._runs_alone = False
        self._accused: list[Prompt] = []
        """The suspects whose third try has ended in a death, until the other victims have run."""

    def record_loss(self, prompt: Prompt, worker: str, now: float) -> bool:
        """Note a victim of a death. Return whether `take_due` is going to give its next try."""
        if now >= self._last_loss_at + self._pause_s:
            self.incident += 1
        self._last_loss_at = now
        death = _ProcessDeath(worker, self.incident)
        self._deaths_by_prompt[prompt].append(death)
        self._victims_by_death[death].add(prompt)
        if self._are_deaths_common(now):
            return False
        if not self._is_suspect(prompt, now):
            self._due.append(prompt)
        elif prompt not in self.running:
            self.waiting.append(prompt)
        elif self._runs_alone:
            self._accused.append(prompt)
        else:
            self.waiting.appendleft(prompt)
        return True

    def clear(self, prompt: Prompt, now: float) -> bool:
        """Note that a prompt kills no worker. Return whether that shows a death to be chance."""
        self.running.discard(prompt)
        has_shown_chance = False
        for death in set(self._deaths_by_prompt.pop(prompt, ())):
            self._victims_by_death[death].remove(prompt)
            if self._victims_by_death[death]:
                continue
            del self._victims_by_death[death]
            is_open = any(other.incident == death.incident for other in self._victims_by_death)
            if not is_open and death.incident not in self._explained_incidents:
                self._chance_death_times.append(now)
                self._release_cleared(now)
                has_shown_chance = True
        return has_shown_chance

    def blame(self, prompt: Prompt, now: float) -> None:
        """Put a prompt's deaths down to that prompt, which clears their other victims."""
        for death in self._deaths_by_prompt.pop(prompt):
            self._explained_incidents.add(death.incident)
            for victim in self._victims_by_death.pop(death, set()) - {prompt}:
                deaths = self._deaths_by_prompt[victim]
                deaths[:] = [other for other in deaths if other != death]
        self._release_cleared(now)

    def take_culprits(self, now: float) -> list[Prompt]:
        """Judge the accused prompts whose evidence is complete, and return those at fault."""
        culprits = []
        for prompt in list(self._accused):
            death_count = len(self._deaths_by_prompt[prompt])
            if death_count <= _DEATHS_OF_SUSPECT or self._are_deaths_common(now):
                self._accused.remove(prompt)
                self.waiting.append(prompt)
            elif self._is_only_explanation(prompt, now):
                self._accused.remove(prompt)
                self.blame(prompt, now)
                culprits.append(prompt)
        return culprits

    def take_due(self, may_run: Callable[[Prompt], bool]) -> list[Prompt]:
        """Return the prompts that are to be called now."""
        due = self._due
        self._due = []
        if self.waiting and not self.running and may_run(self.waiting[0]):
            self.running = {self.waiting.popleft() for _ in range(self._choose_group_size())}
            self._runs_alone = len(self.running) == 1
            due += self.running
        return due

    def is_recent(self, moment: float, now: float) -> bool:
        return now - moment < _MEMORY_CALLS * self._rates.call_s.value

    def _are_deaths_common(self, now: float) -> bool:
        return self.is_recent(self._chance_death_times[0], now)

    def _is_suspect(self, prompt: Prompt, now: float) -> bool:
        death_count = len(self._deaths_by_prompt[prompt])
        return death_count >= _DEATHS_OF_SUSPECT and not self._are_deaths_common(now)

    def _is_only_explanation(self, prompt: Prompt, now: float) -> bool:
        """Return whether no other prompt can explain the last death of an accused one."""
        death = self._deaths_by_prompt[prompt][-1]
        if death.incident == self.incident and now < self._last_loss_at + self._pause_s:
            return False  # Further victims may still be on their way.
        # Do not wait for a prompt that was accused earlier, since both could wait for ever.
        accused_so_far = self._accused[: self._accused.index(prompt) + 1]
        return self._victims_by_death[death].issubset(accused_so_far)

    def _choose_group_size(self) -> int:
        if len(self._deaths_by_prompt[self.waiting[0]]) > _DEATHS_OF_SUSPECT:
            return 1
        turns_s = len(self.waiting) * self._rates.call_s.value
        return min(math.ceil(turns_s / _MAX_TURNS_S), len(self.waiting)) or 1

    def _release_cleared(self, now: float) -> None:
        self._due += [prompt for prompt in self.waiting if not self._is_suspect(prompt, now)]
        self.waiting = deque(prompt for prompt in self.waiting if self._is_suspect(prompt, now))
