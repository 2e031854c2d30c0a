"""One round of saves: all ranks save together in a task, and each saves alone in a thread."""

from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np

import runtime
from tests.stress import shaking
from tests.stress.shaking import interrupt, shake

_STEPS = range(1, 5)


def _fill(state, step):
    state["step"] = step
    state["values"][:] = step
    return state


def _make_state():
    return {"step": 0, "values": np.zeros(50_000)}


def _check_steps(checkpoints):
    for step in checkpoints.list_checkpoints_sync():
        try:
            state = checkpoints.restore(_make_state(), step)
        except runtime.CheckpointError as error:
            shaking.report_fault("a committed step cannot be read", error)
            continue
        if state["step"] != step or (state["values"] != step).any():
            shaking.report_fault("a step has another step's values", step)


def run_saves(seed):
    async def save_together(rng):
        state = _make_state()
        for step in _STEPS:
            saving = shared.save_async(_fill(state, step), step)
            _fill(state, 0)
            await shake(rng, lambda saving=saving: saving)
            saving.close()
            await shake(rng, shared.wait_async)
        await shared.wait_async()

    def save_alone(rng):
        state = _make_state()
        for step in _STEPS:
            save = partial(own.save, _fill(state, step), step, alone=True)
            # Interrupt the wait for the save before, or the wait for the agent.
            interrupt(rng, save, files=(rng.choice(["wakeup.py", "socket.py"]),))
        with suppress(runtime.CheckpointError):
            own.wait_sync()

    folder = Path(seed.replace(" ", "-"))
    shared = runtime.CheckpointManager(folder / "all", keep_last_n=None)
    own = runtime.CheckpointManager(folder / str(shaking.get_rank()), keep_last_n=None)
    shaking.run_together(seed, [save_together], [save_alone])
    if shared.list_checkpoints_sync() != list(_STEPS):
        shaking.report_fault("a save is missing", seed)
    _check_steps(shared)
    _check_steps(own)
