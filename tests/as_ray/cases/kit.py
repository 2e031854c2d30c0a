"""Hold the helpers of the cases, which actors import too. Files force an order, never sleeping."""

import asyncio
import os
import subprocess
import sys
import textwrap
import time
from contextlib import suppress
from pathlib import Path

import psutil
import ray

PATIENCE_S = 60.0
MIB = 2**20
_POLL_INTERVAL_S = 0.02


def start(**options):
    return ray.init(**{"num_cpus": 2, "include_dashboard": False, **options})


class Gate:
    """A flag that any process of this machine can set and wait for, without `ray`."""

    def __init__(self, path):
        self.path = Path(path)

    def open(self):
        self.path.touch()

    def is_open(self):
        return self.path.exists()

    def wait(self):
        wait_until(self.is_open, f"the gate {self.path.name} opens")

    async def wait_async(self):
        async with asyncio.timeout(PATIENCE_S):
            while not self.is_open():  # noqa: ASYNC110 - another process opens it
                await asyncio.sleep(_POLL_INTERVAL_S)


def count_attempt(path):
    """Return how often this has been called with `path`, in all processes: 1, 2, ..."""
    with open(path, "ab") as file:
        file.write(b".")
    return os.path.getsize(path)


def wait_until(condition, what):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(_POLL_INTERVAL_S)


def stays_pending(ref, seconds=0.3):
    ready, _ = ray.wait([ref], timeout=seconds)
    return not ready


def is_alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def wait_for_exit(pid):
    wait_until(lambda: not is_alive(pid), f"process {pid} ends")


def is_name_free(name, **options):
    try:
        ray.get_actor(name, **options)
    except ValueError:
        return True
    return False


def measure_held_mib():
    """Return the private and the shared memory of this process and of all below it."""
    private_bytes = 0
    mapped_shared_bytes = 0
    bytes_by_memory_file = {}
    for process in [psutil.Process(), *psutil.Process().children(recursive=True)]:
        with suppress(OSError):  # The process has ended.
            sizes = _read_proportional_sizes(process.pid)
            private_bytes += sizes.get("Pss_Anon:", 0)
            mapped_shared_bytes += sizes.get("Pss_Shmem:", 0)
            bytes_by_memory_file |= _measure_memory_files(process.pid)
    # Shared memory may be mapped without a descriptor, or be held by one without a mapping.
    shared_bytes = max(mapped_shared_bytes, sum(bytes_by_memory_file.values()))
    return (private_bytes + shared_bytes) / MIB


def _read_proportional_sizes(pid):
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    rows = [line.split() for line in lines if line.startswith("Pss_")]
    return {name: int(kib) * 1024 for name, kib, _ in rows}


def _measure_memory_files(pid):
    bytes_by_file = {}
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):  # The descriptor has been closed.
            if os.readlink(descriptor).startswith(("/memfd:", "/dev/shm/")):
                status = descriptor.stat()
                bytes_by_file[status.st_dev, status.st_ino] = status.st_blocks * 512
    return bytes_by_file


def run_program(folder, source, *arguments, env=None):
    """Run `source` as a script of its own, and return the `CompletedProcess`."""
    script = Path(folder) / "program.py"
    script.write_text(textwrap.dedent(source))
    return subprocess.run(
        [sys.executable, str(script), *map(str, arguments)],
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        timeout=2 * PATIENCE_S,
    )
