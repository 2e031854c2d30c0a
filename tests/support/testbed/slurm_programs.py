"""Programs that the tests of Slurm and of the cluster recipes run."""

import re
from collections import defaultdict

# Slurm renumbers a step's GPUs, so this names the device file that its number stands for.
SHOW_GPU = """
    import glob, os, socket
    usable = [path for path in sorted(glob.glob("/dev/nvidia?")) if os.access(path, os.R_OK)]
    number = os.environ["CUDA_VISIBLE_DEVICES"].split(",")[int(os.environ["LOCAL_RANK"])]
    print("uses", socket.gethostname(), usable[int(number)][-1])
"""

# It trains until it is told to stop, and its save lasts until the test allows it to end.
SAVE_AND_RESUME = """
    import os, time
    from pathlib import Path
    from runtime import current_worker

    print("runs in", *os.listdir("/mnt"))
    checkpoint = Path(f"checkpoint-{os.environ['RANK']}")
    if checkpoint.exists():
        print("resumed")
    else:
        worker = current_worker()
        assert not worker.should_stop
        print("training")
        while not worker.should_stop:
            time.sleep(0.05)
        print("saving")
        while not Path("may-save").exists():
            time.sleep(0.05)
        checkpoint.touch()
"""


def list_used_gpus(output: str) -> str:
    """Return the GPU of each rank of `SHOW_GPU`, as in "host2:0,1 host3:2"."""
    gpus_by_host = defaultdict(list)
    for host, gpu in sorted(re.findall(r"\] uses (\S+) (\d)", output)):
        gpus_by_host[host].append(gpu)
    return " ".join(f"{host}:{','.join(gpus)}" for host, gpus in gpus_by_host.items())
