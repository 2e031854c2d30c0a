"""The manual's loop that saves at a stop, with the lines that make it a whole script."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
MANUAL = (ROOT / "docs/failures.md").read_text().partition("## Stopping")[2]
LOOP = re.findall(r"```py\n(.*?)```", MANUAL, re.DOTALL)[0]

PRELUDE = """
import itertools, os, time
from pathlib import Path
import runtime

names = ["RANK", "OMPI_COMM_WORLD_RANK", "SLURM_PROCID"]
rank = next((int(os.environ[name]) for name in names if name in os.environ), 0)
loader, state = itertools.count(), None

def train(batch):
    time.sleep(0.05)
    if batch == 1:
        Path(f"pid-{os.getpid()}-{rank}").touch()

class Checkpoints:
    def save(self, state, step):
        if rank == 0:
            time.sleep(3)  # The other rank returns meanwhile, and a crash would allow only 2 s.
            Path("saved").touch()

checkpoints = Checkpoints()
"""
GANG = """
import torch.distributed as dist
dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=2)
"""
