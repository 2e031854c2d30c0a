"""Decide which step of a folder is the latest, and which steps `keep_last_n` keeps.

File times cannot tell the order of the saves, since copies change them and hosts' clocks differ.
Step numbers can, until a job goes back to an earlier step. So each step records its *generation*,
which grows by one whenever that happens. Steps were saved in the order of (generation, step).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Literal

from runtime.config import CheckpointConfig

Generations = Mapping[int, int | None]
"""The generation of each step. It is None for a step that records none, which counts as 0."""

Limits = Mapping[int, int | None]
"""The `keep_last_n` with which each step was saved, in the order of the saves.

Steps up to 0.34 record none, and are left out.
"""

KeepLastN = int | Literal["folder"] | None
"""What a manager asks for: so many steps, as many as the folder has kept so far, or all."""


def find_latest(generations: Generations, limits: Limits) -> int | None:
    """Return the step that was saved last, or None if there is none.

    If a release up to 0.34 has saved that step, return the highest, from which it would resume.
    """
    if not generations:
        return None
    last = max(generations, key=lambda step: _get_save_order(step, generations))
    return last if last in limits else max(generations)


def choose_limit(asked: KeepLastN, generations: Generations, limits: Limits) -> int | None:
    """Return how many steps a new save keeps. `generations` has the steps that may expire."""
    if asked != "folder":
        return asked
    default = CheckpointConfig.keep_last_n
    if limits:
        *_, recorded = limits.values()
        return None if recorded is None else max(recorded, default)
    # No step records a limit. If the default would have left fewer, the limit was higher.
    has_more = bool(generations) and choose_expired(max(generations), generations, default)
    return None if has_more else default


def choose_generation(step: int, generations: Generations) -> int:
    """Return the lowest generation that sorts a new save of `step` after all existing saves."""
    if not generations:
        return 0
    last_generation, last_step = max(
        _get_save_order(existing, generations) for existing in generations
    )
    if step < last_step:
        return last_generation + 1
    return last_generation


def choose_expired(
    saved_step: int,
    generations: Generations,
    keep_last_n: int,
    is_good: Callable[[int], bool] = lambda step: True,
) -> list[int]:
    """Return the steps to remove for `keep_last_n`, now that `saved_step` is committed.

    Only steps that pass `is_good` count toward the limit. Any other step is removed once it is
    older than all that count.
    """
    if len(generations) <= keep_last_n:
        return []

    def take_good(steps: Iterable[int], count: int) -> list[int]:
        return list(islice(filter(is_good, steps), count))

    newest_first = sorted(
        generations, key=lambda step: _get_save_order(step, generations), reverse=True
    )
    counted = take_good(newest_first, keep_last_n)
    if len(counted) < keep_last_n:
        return []
    older = newest_first[newest_first.index(counted[-1]) + 1 :]

    # Spare the highest step and the highest good step, so that going back can be undone.
    highest_first = sorted(generations, reverse=True)
    spared = {saved_step, highest_first[0], *take_good(highest_first, 1)}

    # If some old steps record no generation, also spare those just below `saved_step`. The order of
    # their saves is unknown, and if the job has gone back to an earlier step, these are its latest
    # saves.
    if any(generations[step] is None for step in older):
        leading_up = take_good((step for step in highest_first if step <= saved_step), keep_last_n)
        spared.update(step for step in leading_up if generations[step] is None)

    return sorted(set(older) - spared)


def _get_save_order(step: int, generations: Generations) -> tuple[int, int]:
    """Return a key that sorts steps in the order in which they were saved."""
    return generations[step] or 0, step
