"""Let one real GPU pose as several in child processes. `posed_gpus.c` says how.

The kernels of torch and of NCCL are real. But NCCL uses sockets, the posed GPUs of one process
share their default stream, and CUDA refuses no access to another posed GPU's memory. Triton and
torch's expandable segments ask the driver themselves, and so work only on `cuda:0`.
"""

import functools
import hashlib
import importlib.metadata
import os
import shutil
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent
SOURCE = HERE / "posed_gpus.c"
BUILDS = HERE.parents[2] / "build" / "posed-gpus"
COMPILER = ["gcc", "-std=gnu11", "-O2", "-shared", "-fPIC"]

COUNT_VARIABLE = "PYTHON_POSED_GPUS"
REQUIREMENTS = "gcc and torch's build for CUDA 13"


def can_pose() -> bool:
    """Return whether this machine has the `REQUIREMENTS`."""
    cuda_runtimes = importlib.metadata.distributions(name="nvidia-cuda-runtime")
    has_cuda_13 = any(each.version.startswith("13.") for each in cuda_runtimes)
    return has_cuda_13 and shutil.which("gcc") is not None


def posed_env(count: int, real_gpu: str) -> dict[str, str]:
    """Return the variables with which `real_gpu`, an entry of a mask, poses as `count` GPUs.

    The caller must also put the folder `HERE` on PYTHONPATH.
    """
    preloads = [str(build_library()), os.environ.get("LD_PRELOAD")]
    return {
        COUNT_VARIABLE: str(count),
        "PYTHON_POSING_GPU": real_gpu,
        "CUDA_VISIBLE_DEVICES": ",".join(str(number) for number in range(count)),
        "LD_PRELOAD": ":".join(filter(None, preloads)),
        "NCCL_IB_DISABLE": "1",
    }


def list_uuids(count: int, real_uuid: str) -> list[str]:
    """Return the UUIDs of the posed GPUs. The last byte of each is its number."""
    return [f"{real_uuid[:-2]}{number:02x}" for number in range(count)]


@functools.cache
def build_library() -> Path:
    """Compile the library unless that has been done, and return its path."""
    digest = hashlib.sha256(repr(COMPILER).encode() + SOURCE.read_bytes())
    library = BUILDS / f"{digest.hexdigest()[:16]}.so"
    if not library.exists():
        BUILDS.mkdir(parents=True, exist_ok=True)
        # Several test processes may build at once, and none may load half a library.
        unfinished = library.with_suffix(f".{os.getpid()}.tmp")
        subprocess.run([*COMPILER, SOURCE, f"-o{unfinished}", "-ldl", "-lpthread"], check=True)
        unfinished.rename(library)
    return library
