"""Run the named tasks one after the other, since the imports cost more than the training.

    main.py trainer_stops.check_stops preempted.train_with_trl

Each task works in a folder of its name. Rank 0 writes what it returns to `result.json` there.
"""

import contextlib
import gc
import json
import os
import pkgutil
import sys
from pathlib import Path

import torch.distributed as dist

import tests.support.without_torchao  # noqa: F401

# Each training collects garbage, and would look through all that the libraries have imported.
gc.disable()
tasks = {task: pkgutil.resolve_name(task) for task in sys.argv[1:]}
gc.freeze()
gc.enable()

for task, run_task in tasks.items():
    Path(task).mkdir(exist_ok=True)
    with contextlib.chdir(task):
        result = run_task()
        if os.environ.get("RANK", "0") == "0":
            Path("result.json").write_text(json.dumps(result))
    # Let the next task begin without this one's `Accelerator`, which changes a loader's length.
    if "accelerate.state" in sys.modules:
        sys.modules["accelerate.state"].AcceleratorState._reset_state()

if dist.is_initialized():
    dist.barrier()
    dist.destroy_process_group()
