"""Notice a training that draws random numbers, and resumes from a state without a generator."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Mapping
from typing import Any

from runtime.base import gpu
from runtime.base.imports import get_imported
from runtime.base.logs import advisory, warn_once

log = logging.getLogger(__name__)

_MAX_LOADER_SEEDS = 8
"""How many seeds between two saves are put down to `DataLoader`s, which draw one in any case."""
_GENERATOR_IN_INDEX = re.compile(r'(?i)rng|random|"shape": \[5056\]')
"""A saved generator shows by its usual names, or by the size of the state of torch's."""

_last_generators: dict[tuple[str, int], list[Any]] = {}
"""By path and seed, the states of torch's generators at this process's last save."""


@advisory
def describe_draws(state: Any, path: str) -> list[int] | None:
    """Return the seed and the state's length, if torch has drawn numbers since the last save."""
    torch = get_imported("torch")
    if torch is None or not isinstance(state, Mapping):
        return None
    modules = [torch, torch.cuda] if gpu.is_cuda_started() else [torch]
    generators = [module.get_rng_state() for module in modules]
    # A loop that sets a new seed for each step does not depend on earlier draws.
    seed = torch.initial_seed()
    earlier = _last_generators.get((path, seed), generators)
    _last_generators[path, seed] = generators
    return [seed, len(state)] if _has_drawn(torch, earlier, generators) else None


@advisory
def warn_of_repeated_draws(draws: list[int] | None, state: Any, index: Any, path: str) -> None:
    """Warn after a restore, given what `describe_draws` has said of the step, and its index."""
    torch = get_imported("torch")
    # An evaluation restores only a part. Another seed, or a process that goes back, draws anew.
    if (
        torch is not None
        and isinstance(state, Mapping)
        and draws == [torch.initial_seed(), len(state)]
        and (path, torch.initial_seed()) not in _last_generators
        and not _GENERATOR_IN_INDEX.search(json.dumps(index))
    ):
        warn_once(
            log,
            f"the training in {path} draws random numbers, but its state holds no generator, so "
            'it repeats the draws of its first steps: add "random": runtime.RandomState() '
            "to the state",
        )


def _has_drawn(torch: Any, before: list[Any], after: list[Any]) -> bool:
    """Return whether more than seeds lie between two states of the CPU's and GPU's generators."""
    if not all(map(torch.equal, before[1:], after[1:])):
        return True
    replay = torch.Generator().set_state(before[0])
    for _ in range(_MAX_LOADER_SEEDS):
        if torch.equal(replay.get_state(), after[0]):
            return False
        torch.empty((), dtype=torch.int64, device="cpu").random_(generator=replay)
    return True
