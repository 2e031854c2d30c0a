"""Bind a worker to the cores near its GPU, as torchrun's `--numa-binding` does.

torch's own code chooses the cores. It starts CUDA for that, which the worker must leave to its
program, so it runs in a process of its own.
"""

from __future__ import annotations

import os
import subprocess
import sys

_CHOOSE_CORES = """
import inspect, os, sys

local_rank = int(os.environ.get("LOCAL_RANK", 0))
try:
    import torch

    if not torch.cuda.is_available():
        raise RuntimeError("torch finds no GPU")
    from torch.numa.binding import AffinityMode, NumaOptions, _get_logical_cpus_to_bind_to

    index = local_rank % torch.cuda.device_count()
    options = NumaOptions(AffinityMode(sys.argv[1]))
    # torch has renamed this argument from gpu_index to device_index.
    index_name = next(iter(inspect.signature(_get_logical_cpus_to_bind_to).parameters))
    cores = _get_logical_cpus_to_bind_to(**{index_name: index}, numa_options=options)
except Exception as error:
    cause = error
    if isinstance(error, ImportError):
        cause = f"this torch lacks the code for it ({error})"
    # The other workers of this host have the same problem.
    sys.exit(1 if local_rank else f"runtime: --numa-binding has no effect: {cause}")
if not cores:
    sys.exit("runtime: --numa-binding has no effect: the job has no core near this worker's GPU")
print("cores", *cores)
"""
"""A program that prints the cores, or else says on the worker's standard error why it cannot."""


def bind_to_gpu(mode: str) -> None:
    """Bind this thread, and with it all threads and processes that it starts later."""
    done = subprocess.run(
        [sys.executable, "-P", "-Wignore", "-c", _CHOOSE_CORES, mode],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
    )
    if done.returncode == 0:
        os.sched_setaffinity(0, map(int, done.stdout.rpartition(b"cores")[2].split()))
