"""Makes hosts with stand-in GPUs differ. `tests.support.checking.faulty_env` says how."""

import json
import os
import runpy
import signal
import socket
import sys
import threading

FAULTS = json.loads(os.environ["PYTHON_HOST_FAULTS"])
HERE = FAULTS["hosts"].get(socket.gethostname(), {})


def break_all_reduce(how):
    """Let large all-reduces fail. The small one of the runtime's node check still passes."""
    import torch.distributed as dist

    all_reduce = dist.all_reduce

    def broken(tensor, *args, **options):
        between_hosts = int(os.environ["GROUP_WORLD_SIZE"]) > 1
        if tensor.numel() < 100_000 or between_hosts != HERE.get("between_hosts", False):
            return all_reduce(tensor, *args, **options)
        if how == "hang":
            print("the all-reduce hangs", flush=True)
            threading.Event().wait()
        if how == "crash":
            os.kill(os.getpid(), signal.SIGSEGV)
        all_reduce(tensor, *args, **options)
        tensor[-1, -1] += 1
        return None

    dist.all_reduce = broken


class BeforeTheMeasurement:
    def find_spec(self, name, path, target=None):
        if name == "runtime.check.collectives":
            break_all_reduce(HERE["all_reduce"])


os.environ.update(HERE.get("env", {}))
if "all_reduce" in HERE:
    sys.meta_path.insert(0, BeforeTheMeasurement())
finders = list(sys.meta_path)
runpy.run_path(FAULTS["standin"])
if HERE.get("cpu_build"):
    # The device files stay, but torch is imported as it is.
    sys.meta_path[:] = finders
