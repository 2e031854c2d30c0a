"""Print the versions and the GPUs with which a report of `report.py` was made."""

import importlib.metadata
import os
import platform
import shutil
import subprocess

import torch

from runtime.base.version import VERSION
from runtime.weights.process_groups import nccl_library

LIBRARIES = ("transformers", "accelerate", "peft", "tensordict", "torchao", "trl", "vllm")
OTHER_PROGRAMS = (
    ["git", "describe", "--always", "--dirty"],
    ["nvidia-smi", "--query-gpu=index,name,driver_version,compute_mode", "--format=csv"],
    ["nvidia-smi", "topo", "--matrix"],
)


def main():
    print("peer-runtime", VERSION)
    print("Python", platform.python_version(), "on", platform.platform())
    print("cores", len(os.sched_getaffinity(0)))
    print("torch", torch.__version__)
    for name in LIBRARIES:
        try:
            print(name, importlib.metadata.version(name))
        except importlib.metadata.PackageNotFoundError:
            print(name, "is not installed")
    print("CUDA", torch.version.cuda)
    print("NCCL", nccl_library.find_release())
    print("CUDA_VISIBLE_DEVICES", os.environ.get("CUDA_VISIBLE_DEVICES", "is not set"))
    for device in range(torch.cuda.device_count()):
        properties = torch.cuda.get_device_properties(device)
        print(f"cuda:{device} {properties.name}, {properties.total_memory / 2**30:.0f} GiB")
    for command in OTHER_PROGRAMS:
        if shutil.which(command[0]):
            print("\n$", *command, flush=True)
            subprocess.run(command)


if __name__ == "__main__":
    main()
