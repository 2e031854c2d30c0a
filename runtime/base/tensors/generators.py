"""Read, set and seed the random generators of Python, numpy and torch."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from runtime.base.imports import is_instance


def is_generator(value: object) -> bool:
    """Return whether a value is a generator whose state `get_generator_state` can read."""
    is_plain = type(value) in (random.Random, np.random.RandomState, np.random.Generator)
    return is_plain or is_instance(value, "torch", "Generator")


def get_generator_state(generator: Any) -> Any:
    """Return a generator's state, as data that a checkpoint can hold."""
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    state = generator.get_state()
    return state if isinstance(generator, np.random.RandomState) else state.numpy().tobytes()


def set_generator_state(generator: Any, state: Any) -> None:
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    else:
        generator.set_state(generator.get_state().new_tensor(list(state)))


def seed_global_generators(seeds: Sequence[int]) -> None:
    """Seed the global generators of torch on the CPU, numpy and Python, with one seed each."""
    import torch

    torch_seed, numpy_seed, python_seed = (seed % 2**32 for seed in seeds)
    torch.default_generator.manual_seed(torch_seed)
    np.random.seed(numpy_seed)
    random.seed(python_seed)


@contextmanager
def fork_global_generators() -> Iterator[None]:
    """Undo at the end of the block what it has done to the global generators on the CPU."""
    import torch

    numpy_state = np.random.get_state()
    python_state = random.getstate()
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        np.random.set_state(numpy_state)
        random.setstate(python_state)
