"""Restore the entries for DeepSpeed and Megatron-Core that 0.23.0 has stored, in format 1.

Each sample has a digest of what its ranks had in memory, since other processors would train other
bits. To store the samples of a new format, give it a new `FOLDER`, and run the tests of both
libraries with STORE_RELEASED_ENTRIES=1. Leave out the files `.job` and `.role`.
"""

import hashlib
import os
import shutil
from pathlib import Path

import torch
import torch.distributed as dist

from runtime import CheckpointManager

FOLDER = Path(__file__).parents[1] / "released" / "format-1"
IS_STORING = "STORE_RELEASED_ENTRIES" in os.environ


def store(name, state, values):
    """Store a sample. `values` are what a restore must bring back, read from the library itself."""
    checkpoints = CheckpointManager(FOLDER / name)
    checkpoints.save(state | {"digests": gather_digests(values)}, 1).committed.result()


def check_restore(name, state, read_values):
    copy = f"released-{name}"
    if dist.get_rank() == 0:
        shutil.copytree(FOLDER / name, copy)
    dist.barrier()

    before = gather_digests(read_values())
    state = state | {"digests": None}
    CheckpointManager(copy).restore(state, step=1)
    assert before != gather_digests(read_values()) == state["digests"], name


def gather_digests(values):
    exact = [each.tolist() if torch.is_tensor(each) else each for each in values]
    digests = [None] * dist.get_world_size()
    dist.all_gather_object(digests, hashlib.sha256(repr(exact).encode()).hexdigest())
    return digests


def list_moments(adam):
    return [state[name] for state in adam.state.values() for name in ("exp_avg", "exp_avg_sq")]
