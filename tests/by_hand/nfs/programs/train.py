"""Resume, and then save one step after the other until the job is stopped."""

import os
import time
from contextlib import suppress

import numpy as np

import runtime

world_size = int(os.environ["WORLD_SIZE"])
checkpoints = runtime.CheckpointManager("checkpoints", keep_last_n=2)


def make_state(step: int) -> dict:
    return {"step": step, "weights": np.arange(100_000) + step}


def record(event: str) -> None:
    """Print a line, and add it to a file. Closing that file sends it to the server at once."""
    line = f"{event} on {world_size} ranks"
    print(line, flush=True)
    with open(f"progress-{os.environ['RANK']}", "a") as file:
        print(line, file=file)


step = 0
with suppress(FileNotFoundError):
    state = checkpoints.restore(make_state(0))
    step = state["step"]
    assert (state["weights"] == make_state(step)["weights"]).all()
    record(f"resumed step {step}")

while True:
    step += 1
    checkpoints.save(make_state(step), step).committed.result()
    record(f"saved step {step}")
    time.sleep(1)
