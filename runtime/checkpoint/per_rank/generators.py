"""Save a program's own random generators, and restore them in place."""

from __future__ import annotations

from typing import Any

import numpy as np

from runtime.base.hashing import stable_hash
from runtime.base.tensors.generators import get_generator_state, set_generator_state
from runtime.calls.identity import identify_rank
from runtime.errors import MisuseError


class GeneratorState:
    """Gives a generator `state_dict` and `load_state_dict`."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator

    def state_dict(self) -> dict[str, Any]:
        state = get_generator_state(self._generator)
        return {"rank": identify_rank().rank, "seed": self._describe_seed(), "state": state}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Load the state. A new rank shares it only if the program has seeded both ranks alike."""
        generator = self._generator
        rank = identify_rank().rank
        seed = self._describe_seed()
        if saved["rank"] != rank and seed is None:
            raise MisuseError(
                f"rank {rank} has not saved this {type(generator).__name__}, which does not tell "
                "whether the ranks share its seed: leave it out of the state, or use "
                "torch.Generator or numpy.random.default_rng()"
            )
        new_seed = stable_hash(f"{rank} {seed} {saved['state']}") % 2**63
        if saved["rank"] == rank or saved["seed"] == seed:
            set_generator_state(generator, saved["state"])
        elif isinstance(generator, np.random.Generator):
            set_generator_state(generator, type(generator.bit_generator)(new_seed).state)
        else:
            generator.manual_seed(new_seed)

    def _describe_seed(self) -> str | None:
        generator = self._generator
        if isinstance(generator, np.random.Generator):
            return repr(generator.bit_generator.seed_seq)
        return str(generator.initial_seed()) if hasattr(generator, "initial_seed") else None
