"""Give child processes stand-in GPUs, or with `--real-gpus` those of the machine.

`standin/README.md` says what the stand-in can show. Where a machine has too few real GPUs, its
first one poses as several, as `posed_gpus/` describes.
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

from tests.support import posed_gpus
from tests.support.needs import need
from tests.support.stream_races import RACES_FILE

SOURCES = Path(__file__).resolve().parent / "standin"
ROOT = SOURCES.parents[2]
# Inside the checkout, because test hosts see that, and each of them has a /tmp of its own.
BUILDS = ROOT / "build" / "standin"
COMPILER = ["g++", "-std=c++20", "-O1", "-w", "-shared", "-fPIC", "-DUSE_DISTRIBUTED"]

# With `--real-gpus` this holds the UUIDs of the GPUs, for pytest and for all that it starts.
REAL_GPUS_VARIABLE = "TEST_REAL_GPUS"
# A test that can do with fewer GPUs gets at most so many posed ones, since their processes take
# turns on the real GPU.
MAX_CHOSEN_POSED_GPUS = 4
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
        devices = _choose_real_gpus(count)
        posing = str(posed_gpus.HERE) if posed_gpus.COUNT_VARIABLE in devices else None
        # `real_gpus` comes last, so that an inherited stand-in can act as the machine's GPUs.
        folders = [posing, inherited, str(SOURCES.with_name("real_gpus"))]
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


def _choose_real_gpus(count: int) -> dict[str, str]:
    """Return the variables that select `count` real GPUs, or else posed ones."""
    names = list_real_gpus()
    # Without these, NCCL and gloo would listen on the machine's network.
    loopback = {"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo"}
    if len(names) >= count:
        return loopback | {"CUDA_VISIBLE_DEVICES": ",".join(names[:count])}

    lack = f"{count} GPUs, but has {len(names)}. With {posed_gpus.REQUIREMENTS}, one is enough"
    need(posed_gpus.can_pose(), lack)
    real_uuid = os.environ[REAL_GPUS_VARIABLE].split(",")[0]
    uuids = {REAL_GPUS_VARIABLE: ",".join(posed_gpus.list_uuids(count, real_uuid))}
    return loopback | posed_gpus.posed_env(count, names[0]) | uuids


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


def are_gpus_posed() -> bool:
    """Return whether the GPUs of this process, which a test has started, are one real GPU."""
    return posed_gpus.COUNT_VARIABLE in os.environ


def need_standin(what_for: str) -> None:
    """Skip the test on real GPUs, and say what it needs the stand-in for."""
    need(not are_gpus_real(), f"the stand-in, {what_for}")


def should_test_with(library: str) -> bool:
    """Return False for a library that a machine with real GPUs lacks. Elsewhere it is required."""
    return not are_gpus_real() or importlib.util.find_spec(library) is not None


def choose_gpu_count(best: int, *, fallback: int = 2) -> int:
    """Return `best`, or `fallback` where GPUs are short. The test must allow both."""
    if not are_gpus_real():
        return best
    real_count = len(list_real_gpus())
    # Pose only on a machine with one GPU, since two real GPUs show more than four posed ones.
    may_pose = real_count == 1 and best <= MAX_CHOSEN_POSED_GPUS and posed_gpus.can_pose()
    return best if real_count >= best or may_pose else fallback


def assert_copied(**expected_bytes: int) -> None:
    """Assert what `standin.counters()` says of this process's copies. Real GPUs count none."""
    if are_gpus_real():
        return
    import standin

    counters = standin.counters()
    counted_bytes = {name: counters[name] for name in expected_bytes}
    assert counted_bytes == expected_bytes, counters


def list_real_gpus() -> list[str]:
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
        f"-I{sys.base_prefix}/include",  # conda-forge keeps torch's headers here.
        f"-L{torch / 'lib'}",
        f"-Wl,-rpath,{torch / 'lib'}",
        f"-Wl,-rpath,{sys.base_prefix}/lib",  # conda-forge's torch needs its own libstdc++.
        "-lc10",
        "-ltorch_cpu",
    ]
    compiled = subprocess.run(command, capture_output=True, text=True)
    if compiled.returncode != 0:
        raise RuntimeError(f"the stand-in GPU does not compile:\n{compiled.stderr}")
    unfinished.rename(library)
