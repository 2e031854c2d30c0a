"""Notice a training that draws random numbers, and resumes from a state without a generator."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Mapping
from typing import Any

from runtime.base import gpu
from runtime.base.imports import get_imported
from runtime.base.logs import warn_once

log = logging.getLogger(__name__)

_first_generators: dict[tuple[str, int], list[bytes]] = {}
"""By path and seed, the states of torch's generators at this process's first save."""


def describe_draws(state: Any, path: str) -> list[int] | None:
    """Return the seed and the state's length, if torch has drawn numbers since an earlier save."""
    torch = get_imported("torch")
    if torch is None or not isinstance(state, Mapping):
        return None
    modules = [torch, torch.cuda] if gpu.is_cuda_started() else [torch]
    states = [module.get_rng_state().numpy().tobytes() for module in modules]
    # A loop that sets a new seed for each step does not depend on earlier draws.
    first_states = _first_generators.setdefault((path, torch.initial_seed()), states)
    return None if states == first_states else [torch.initial_seed(), len(state)]


def warn_of_repeated_draws(draws: list[int] | None, state: Any, index: Any, path: str) -> None:
    """Warn after a restore, given what `describe_draws` has said of the step, and its index."""
    torch = get_imported("torch")
    # An evaluation restores only a part. Another seed, or a process that goes back, draws anew.
    if (
        torch is not None
        and isinstance(state, Mapping)
        and draws == [torch.initial_seed(), len(state)]
        and (path, torch.initial_seed()) not in _first_generators
        # A generator shows by its usual names, or by the size of the state of torch's.
        and not re.search(r'(?i)rng|random|"shape": \[5056\]', json.dumps(index))
    ):
        warn_once(
            log,
            f"the training in {path} draws random numbers, but its state holds no generator, so "
            'the numbers of its first steps come again: add "random": runtime.RandomState() '
            "to the state",
        )
