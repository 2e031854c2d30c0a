"""Run torch's CUDA build and NVIDIA's NCCL in child processes, above a mock of CUDA.

The README says what is real. NCCL listens on all interfaces, so start such processes as `jobs.py`
does, or on test hosts.
"""

import fcntl
import functools
import hashlib
import importlib.util
import platform
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.needs import need

HERE = Path(__file__).resolve().parent
SOURCES = HERE / "native"
BUILDS = HERE.parents[2] / "build" / "mock-cuda"

# These packages come with torch. CUDA's headers include some that only Triton has.
HEADER_FOLDERS = ("nvidia/cu13/include", "triton/backends/nvidia/include")
NCCL_LIBRARY = "nvidia/nccl/lib/libnccl.so.2"
COMPILER = ["g++", "-std=c++20", "-O0", "-w", "-shared", "-fPIC"]


def mock_cuda_env(count, *, packages=None, driver_source=SOURCES / "mock.cpp"):
    """Return the variables that give a child process `count` GPUs.

    `packages` is the folder in which torch is installed, if that is in another environment.
    """
    packages = packages or find_packages()
    preloads = build_preloads(packages, driver_source)
    check_release(preloads, packages / NCCL_LIBRARY)
    return {
        "LD_PRELOAD": preloads,
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(count))),
        "NCCL_TOPO_FILE": str(HERE / "topology.xml"),
        # The mock of NCCL's kernel has only these collectives. Sends and receives are not affected.
        "NCCL_ALGO": "Ring",
        "NCCL_PROTO": "Simple",
        "NCCL_ALLGATHERV_ENABLE": "0",
    }


def other_nccl_env(library):
    """Return the variables with which a role loads this libnccl.so.2 instead of torch's own."""
    preloads = mock_cuda_env(0)["LD_PRELOAD"]
    check_release(preloads, library)
    return {"LD_PRELOAD": f"{preloads}:{library}"}


def find_packages():
    return Path(importlib.util.find_spec("torch").origin).parents[1]


@functools.cache
def check_release(preloads, nccl_library):
    """Fail with the mock's message if it refuses this NCCL. In a job, each worker would say it."""
    env = {"LD_PRELOAD": f"{preloads}:{nccl_library}"}
    probe = subprocess.run([shutil.which("true")], env=env, stderr=subprocess.PIPE, text=True)
    if probe.returncode != 0 or probe.stderr:
        pytest.fail(probe.stderr.strip(), pytrace=False)


@functools.cache
def build_preloads(packages, driver_source):
    """Compile the mocks of CUDA and NVML, and return the value of `LD_PRELOAD` that loads them."""
    headers = [packages / folder for folder in HEADER_FOLDERS]
    need(all(folder.is_dir() for folder in headers), "a build of torch for CUDA 13")
    need(shutil.which("g++"), "g++, which builds the mock of CUDA")
    need(platform.machine() == "x86_64", "x86-64, whose jumps the mock of CUDA writes into NCCL")

    # Under the real libraries' names, the mocks also answer where a program opens those by itself.
    driver = build_library("libcuda.so.1", driver_source, headers)
    nvml = build_library("libnvidia-ml.so.1", SOURCES / "nvml.cpp", headers)
    return f"{driver}:{nvml}"


def build_library(name, main_source, headers):
    """Compile a library unless that has been done, and return its path."""
    includes = [f"-I{folder}" for folder in headers]
    command = [*COMPILER, f"-Wl,-soname,{name}", *includes, str(main_source)]
    digest = hashlib.sha256(repr(command).encode())
    for source in sorted({main_source, *SOURCES.iterdir()}):
        digest.update(source.read_bytes())
    library = BUILDS / f"{digest.hexdigest()[:16]}.so"

    BUILDS.mkdir(parents=True, exist_ok=True)
    with open(BUILDS / "lock", "w") as lock:
        # Of several test processes one builds, and the others wait for it.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            unfinished = library.with_suffix(".tmp")
            subprocess.run([*command, f"-o{unfinished}"], check=True)
            unfinished.rename(library)
    return library
