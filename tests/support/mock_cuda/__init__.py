"""Run torch's real CUDA build in child processes, above a mock of CUDA and NCCL. See the README."""

import fcntl
import functools
import hashlib
import importlib.util
import shutil
import subprocess
from pathlib import Path

from tests.support.needs import need

SOURCES = Path(__file__).resolve().parent / "native"
BUILDS = SOURCES.parents[3] / "build" / "mock-cuda"

# These packages come with torch. CUDA's headers include some that only Triton has.
HEADER_FOLDERS = ("nvidia/cu13/include", "nvidia/nccl/include", "triton/backends/nvidia/include")
# Under the driver's name, the library also answers where torch opens the driver by itself.
COMPILER = ["g++", "-std=c++20", "-O0", "-w", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1"]
# NCCL's header includes those of the small floats, which need a package that torch does not.
SKIPPED_HEADERS = ["-D__CUDA_FP16_H__", "-D__CUDA_BF16_H__", "-D__CUDA_FP8_H__"]


def mock_cuda_env(count, folder):
    """Return the variables that give a child process `count` GPUs. Their files lie in `folder`."""
    return {
        "LD_PRELOAD": str(build_library()),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(count))),
        "MOCK_CUDA_FOLDER": str(folder),
    }


@functools.cache
def build_library(packages=None, main_source=SOURCES / "mock.cpp"):
    """Compile the mock unless that has been done, and return the path of its library.

    `packages` is the folder in which torch is installed, if that is in another environment.
    """
    packages = packages or Path(importlib.util.find_spec("torch").origin).parents[1]
    headers = [packages / folder for folder in HEADER_FOLDERS]
    need(all(folder.is_dir() for folder in headers), "a build of torch for CUDA 13")
    need(shutil.which("g++"), "g++, which builds the mock of CUDA")

    includes = [f"-I{folder}" for folder in headers]
    command = [*COMPILER, *SKIPPED_HEADERS, *includes, str(main_source)]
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
