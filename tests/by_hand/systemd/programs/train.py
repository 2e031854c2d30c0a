"""Train until the job is stopped, and then save. Files in the working directory tell how far it is.

With `--loader`, the batches come from torch's `DataLoader`. The worker takes all memory once
the file `leak` exists.
"""

import sys
import time
from itertools import count
from pathlib import Path

import runtime

LAST_STEP_S = 15
"""This is longer than the time that a closed terminal or a leaving host allows."""

worker = runtime.current_worker()
checkpoints = runtime.CheckpointManager("checkpoints")
batches = count()
if "--loader" in sys.argv:
    from torch.utils.data import DataLoader

    batches = DataLoader(range(10**6), num_workers=2)

worker.agree_to_stop()
for step, _ in enumerate(batches):
    Path("training").touch()
    time.sleep(0.5)
    if Path("leak").exists():
        Path("leak").unlink()
        leaked = [b"x" * 2**24 for _ in count()]
    if worker.agree_to_stop():
        time.sleep(LAST_STEP_S)
        checkpoints.save({"step": step}, step).committed.result()
        Path("saved").touch()
        break
