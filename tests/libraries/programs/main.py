"""Run the named tasks one after the other, since the imports cost more than the training.

    main.py trainer_stops.check_stops preempted.train_with_trl

Each task works in a folder of its name. Rank 0 writes what it returns to `result.json` there.
"""

import contextlib
import json
import pkgutil
import sys
from pathlib import Path

import tiny
import torch.distributed as dist

for task in sys.argv[1:]:
    run_task = pkgutil.resolve_name(task)
    Path(task).mkdir(exist_ok=True)
    with contextlib.chdir(task):
        result = run_task()
        if tiny.RANK == 0:
            Path("result.json").write_text(json.dumps(result))

if dist.is_initialized():
    dist.barrier()
    dist.destroy_process_group()
