"""Resume from what this example wrote up to version 0.30. If you are new, skip this file.

Those checkpoints lack the entry "step". Some have only torch's random generator, and the oldest are
the bytes of `torch.save`, without the position in the data.
"""

from __future__ import annotations

import io
from typing import Any

import torch

from runtime import CheckpointCorrupt, CheckpointError, CheckpointManager


def restore_older_output(checkpoints: CheckpointManager, state: dict[str, Any]) -> bool:
    """Load the newest checkpoint into `state` if it has an older form. Return whether it has."""
    step = max(checkpoints.list_checkpoints_sync(), default=None)
    if step is None or not has_older_form(checkpoints, step):
        return False

    try:
        saved = torch.load(io.BytesIO(checkpoints.load_sync(step)), weights_only=True)
    except CheckpointError:  # The step is a state, and not bytes.
        objects = {name: state[name] for name in ("model", "optimizer", "data")}
        saved = checkpoints.restore(objects | {"seed": None, "random": None}, step)
    else:
        state["model"].load_state_dict(saved["model"])
        state["optimizer"].load_state_dict(saved["optimizer"])

    if torch.is_tensor(saved["random"]):
        torch.set_rng_state(saved["random"])
    else:
        state["random"].load_state_dict(saved["random"])
    state["seed"] = saved["seed"]
    state["step"] = step
    return True


def has_older_form(checkpoints: CheckpointManager, step: int) -> bool:
    """Return whether a step was saved as bytes, or lacks the entry "step"."""
    try:
        checkpoints.restore({"step": None}, step)
    except CheckpointCorrupt:
        return False  # The usual restore deals with a damaged step.
    except CheckpointError:
        return True
    return False
