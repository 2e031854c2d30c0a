"""Give child processes stand-in GPUs, or with `--real-gpus` those of the machine.

`standin/README.md` says what the stand-in can show.
"""

import fcntl
import functools
import hashlib
import importlib.metadata
import importlib.util
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.needs import need
from tests.support.stream_races import RACES_FILE

SOURCES = Path(__file__).resolve().parent / "standin"
ROOT = SOURCES.parents[2]
# Inside the checkout, because test hosts see that, and each of them has a /tmp of its own.
BUILDS = ROOT / "build" / "standin"
COMPILER = ["g++", "-std=c++20", "-O1", "-w", "-shared", "-fPIC", "-DUSE_DISTRIBUTED"]

# With `--real-gpus` this holds the UUIDs of the GPUs, for pytest and for all that it starts.
REAL_GPUS_VARIABLE = "TEST_REAL_GPUS"
PRINT_UUIDS = """
import torch

torch.cuda.init()
for device in range(torch.cuda.device_count()):
    torch.ones(1, device=device).item()  # This fails on a GPU that is too old for this torch.
    print(torch.cuda.get_device_properties(device).uuid)
"""


def standin_env(count: int) -> dict[str, str]:
    """Return the variables that give a child process, and the jobs it starts, `count` GPUs."""
    inherited = os.environ.get("PYTHONPATH")
    if are_gpus_real():
        names = _list_real_gpus()
        need(len(names) >= count, f"{count} GPUs, but has {len(names)}")
        # Ours comes last, so that an inherited stand-in can pose as the machine's GPUs.
        folders = [inherited, str(SOURCES.with_name("real_gpus"))]
        devices = {"CUDA_VISIBLE_DEVICES": ",".join(names[:count])}
    else:
        need(shutil.which("g++"), "g++, which builds the stand-in GPU")
        folders = [str(SOURCES), str(build_library()), inherited]
        devices = {"PYTHON_STANDIN_GPUS": str(count)}
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, folders)),
        **devices,
        # Where transformers finds a GPU, it would download compiled kernels for it.
        "USE_HUB_KERNELS": "0",
        "HF_HUB_OFFLINE": "1",
        "PYTHON_STANDIN_RACES": str(RACES_FILE),
    }


def export_standin(count: int) -> str:
    """Return a line of bash that gives `count` GPUs to the commands after it."""
    variables = standin_env(count)
    variables["PYTHONPATH"] += os.pathsep + str(ROOT)
    assignments = [f"{name}={value}" for name, value in variables.items()]
    return f"export {shlex.join(assignments)}\n"


def use_real_gpus() -> None:
    """Make `standin_env` hand out the machine's GPUs. Raise `pytest.UsageError` without any."""
    # A child asks, so that this process holds no GPU.
    asked = subprocess.run([sys.executable, "-c", PRINT_UUIDS], capture_output=True, text=True)
    uuids = asked.stdout.split()
    if asked.returncode != 0 or not uuids:
        version = importlib.metadata.version("torch")
        last_line = asked.stderr.strip().rpartition("\n")[2]
        raise pytest.UsageError(
            f"--real-gpus needs a GPU, but torch {version} can use none: {last_line}\n"
            "Check `nvidia-smi`, CUDA_VISIBLE_DEVICES, and that torch is a CUDA build."
        )
    os.environ[REAL_GPUS_VARIABLE] = ",".join(uuids)


def are_gpus_real() -> bool:
    return REAL_GPUS_VARIABLE in os.environ


def need_standin(what_for: str) -> None:
    """Skip the test on real GPUs, and say what it needs the stand-in for."""
    need(not are_gpus_real(), f"the stand-in, {what_for}")


def choose_gpu_count(best: int, *, fallback: int = 2) -> int:
    """Return `best`, or `fallback` where there are fewer real GPUs. The test must allow both."""
    if are_gpus_real() and len(_list_real_gpus()) < best:
        return fallback
    return best


def assert_copied(**expected_bytes: int) -> None:
    """Assert what `standin.counters()` says of this process's copies. Real GPUs count none."""
    if are_gpus_real():
        return
    import standin

    counters = standin.counters()
    counted_bytes = {name: counters[name] for name in expected_bytes}
    assert counted_bytes == expected_bytes, counters


def _list_real_gpus() -> list[str]:
    """Return the GPUs as a mask names them. A child's mask replaces ours, and must stay in it."""
    count = len(os.environ[REAL_GPUS_VARIABLE].split(","))
    mask = os.environ.get("CUDA_VISIBLE_DEVICES")
    if mask is None:
        return [str(number) for number in range(count)]
    return mask.split(",")[:count]


@functools.cache
def build_library() -> Path:
    """Compile the stand-in unless that has been done, and return the folder of its library."""
    torch = Path(importlib.util.find_spec("torch").origin).parent
    folder = BUILDS / _hash_inputs(torch)
    folder.mkdir(parents=True, exist_ok=True)
    library = folder / "libstandin.so"
    with open(folder / "lock", "w") as lock:
        # Of several test processes one builds, and the others wait for it.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            _compile(torch, library)
    return folder


def _hash_inputs(torch: Path) -> str:
    digest = hashlib.sha256()
    digest.update(repr((COMPILER, str(torch), importlib.metadata.version("torch"))).encode())
    for source in sorted([*SOURCES.rglob("*.cpp"), *SOURCES.rglob("*.h")]):
        digest.update(source.read_bytes())
    return digest.hexdigest()[:16]


def _compile(torch: Path, library: Path) -> None:
    # A build that is interrupted must not leave half a library under the final name.
    unfinished = library.with_suffix(f".{os.getpid()}.tmp")
    command = [
        *COMPILER,
        str(SOURCES / "native" / "standin.cpp"),
        f"-o{unfinished}",
        f"-I{torch / 'include'}",
        f"-I{sys.prefix}/include",  # conda-forge keeps torch's headers here.
        f"-L{torch / 'lib'}",
        f"-Wl,-rpath,{torch / 'lib'}",
        f"-Wl,-rpath,{sys.prefix}/lib",  # conda-forge's torch needs its own libstdc++.
        "-lc10",
        "-ltorch_cpu",
    ]
    compiled = subprocess.run(command, capture_output=True, text=True)
    if compiled.returncode != 0:
        raise RuntimeError(f"the stand-in GPU does not compile:\n{compiled.stderr}")
    unfinished.rename(library)
