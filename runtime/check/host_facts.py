"""Read what Linux says about this host, as a worker sees it: limits, GPUs and their driver."""

from __future__ import annotations

import os
import platform
import re
import resource
import shutil
from collections.abc import Mapping
from pathlib import Path

import psutil

from runtime.check.records import HostLimits
from runtime.transport.arena import read_memory_limit

_NVIDIA_PCI_VENDOR_ID = "0x10de"
_PCI_DISPLAY_CLASS = "0x03"
_RDMA_DEVICES = Path("/sys/class/infiniband")
_RELEVANT_VARIABLE_PREFIXES = (
    "NCCL_",
    "CUDA_",
    "NVIDIA_VISIBLE_DEVICES",
    "TORCH_NCCL_",
    "PYTORCH_CUDA_",
    "PYTORCH_ALLOC_",
    "GLOO_",
    "UCX_",
    "FI_",
    "OMP_NUM_THREADS",
)
_SECRET_VARIABLE_PATTERN = re.compile("KEY|TOKEN|SECRET|PASS|CREDENTIAL|AUTH", re.IGNORECASE)


def read_limits() -> HostLimits:
    """Read the limits that apply to this process."""
    memory = psutil.virtual_memory().total
    allowed_memory = read_memory_limit()
    locked_memory, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    return HostLimits(
        shm_free=_measure_free_bytes("/dev/shm"),
        memory=memory,
        cgroup_memory=allowed_memory if allowed_memory < memory else None,
        locked_memory=None if locked_memory == resource.RLIM_INFINITY else locked_memory,
        descriptors=descriptors,
        rdma_devices=sorted(path.name for path in _RDMA_DEVICES.glob("*")),
        kernel=platform.release(),
        variables=select_relevant_variables(os.environ),
        rdma_gigabits=read_rdma_rate(_RDMA_DEVICES),
    )


def read_rdma_rate(devices: Path) -> float:
    """Return the rate of the slowest active port of the RDMA `devices` in Gb/s, or 0 for none."""
    rates = []
    for port in devices.glob("*/ports/*"):
        # The files hold texts such as "4: ACTIVE" and "400 Gb/sec (4X NDR)".
        is_active = _read_text_or_empty(port / "state").split()[-1:] == ["ACTIVE"]
        rate = re.match(r"(\d+(\.\d+)?) Gb/sec", _read_text_or_empty(port / "rate"))
        if is_active and rate:
            rates.append(float(rate[1]))
    return min(rates, default=0.0)


def select_relevant_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Pick the variables that steer CUDA and the collectives, and hide what may be a secret."""
    relevant = {}
    for name, value in sorted(env.items()):
        if name.startswith(_RELEVANT_VARIABLE_PREFIXES):
            relevant[name] = "(hidden)" if _SECRET_VARIABLE_PATTERN.search(name) else value
    return relevant


def read_driver_version() -> str:
    """Return the version of NVIDIA's kernel module, or "" if none is loaded."""
    match = re.search(
        r"\s(\d{3,}(\.\d+)+)\s", _read_text_or_empty(Path("/proc/driver/nvidia/version"))
    )
    return match[1] if match else ""


def count_pci_gpus() -> int:
    """Count the NVIDIA GPUs on the PCI bus. They are listed there without a driver, too."""
    count = 0
    for device in Path("/sys/bus/pci/devices").glob("*"):
        is_nvidia = _read_text_or_empty(device / "vendor").startswith(_NVIDIA_PCI_VENDOR_ID)
        if is_nvidia and _read_text_or_empty(device / "class").startswith(_PCI_DISPLAY_CLASS):
            count += 1
    return count


def _measure_free_bytes(folder: str) -> int:
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return 0


def _read_text_or_empty(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
