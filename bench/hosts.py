"""Measure calls and a queue between two test hosts, beside Ray, torch's RPC and sockets.

`hosts_work.py` defines the work, and the other files `hosts_*.py` are the programs of the systems.
All systems stay up and alternate, since starting them for each run would take most of the time.
This process names each case to a system's caller, and reads the kernel's counters around it.
"""

from __future__ import annotations

import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench import common, offline, peers, timing
from bench import hosts_work as work
from bench.calls import TORCH
from bench.common import Side
from bench.results import Row
from tests.support.hosts import Hosts, make_testbed

OURS = "runtime"
SOCKET = "raw socket"
ENCRYPTING_SOCKET = "socket with AES-GCM"
BUSIEST_THREAD = "CPU time of the busiest thread, for an argument of 128 MiB"
PUT_TRAFFIC = "bytes on the network for each byte of that `put`"

_HOSTS = (work.CALLER_HOST, work.WORKER_HOST)
_NOT_FOR_SOCKET = (work.BATCH, work.PUT, work.QUEUE, PUT_TRAFFIC)
_LIMIT_S = 200
_ENVIRONMENT = offline.SETTINGS | {
    "GLOO_SOCKET_IFNAME": "eth0",
    "TP_SOCKET_IFNAME": "eth0",
    "OMP_NUM_THREADS": "1",
    "RAY_raylet_start_wait_time_s": str(_LIMIT_S),
}

Commands = Mapping[str, Sequence[str]]
"""The command that starts a system on each host."""


class PausedRow(NamedTuple):
    """A row that repeats a case after the system has been idle."""

    name: str
    pause_s: int


PAUSED_ROWS = {
    work.SMALLER_ARGUMENT: PausedRow("the same after a pause of a minute", 60),
    work.LARGE_ARGUMENT: PausedRow("the same after a pause of 10 s", 10),
}


def read_thread_times(hosts: Hosts) -> dict[str, float]:
    """Return the CPU seconds that each thread of the hosts has used, by its id."""
    seconds = {}
    for pid in hosts.list_all_pids():
        with suppress(OSError):  # The process has ended.
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(OSError):
                    nanoseconds = (thread / "schedstat").read_text().split()[0]
                    seconds[thread.name] = int(nanoseconds) / 1e9
    return seconds


def count_network_bytes(hosts: Hosts) -> int:
    """Return the bytes that have passed between the two hosts."""
    counters = hosts.path(work.WORKER_HOST, "/sys/class/net/eth0/statistics")
    return sum(int((counters / name).read_text()) for name in ("rx_bytes", "tx_bytes"))


class System:
    """A system that is up on the test hosts, and whose caller waits for the next case."""

    def __init__(self, name: str, hosts: Hosts, control: socket.socket, folder: Path) -> None:
        self.name = name
        self._hosts = hosts
        self._control = control
        self._answers = control.makefile()
        self._folder = folder
        self._idle_since = time.monotonic()

    def run_case(self, name: str) -> tuple[float, int]:
        """Run a case once, and return its seconds and its size."""
        self._control.sendall(f"{name}\n".encode())
        answer = self._answers.readline()
        if not answer:
            raise RuntimeError(f"ended in {name!r}: {common.show_output(self._folder)}")
        self._idle_since = time.monotonic()
        seconds, size = answer.split()
        return float(seconds), int(size)

    def measure_cases(self) -> common.Metrics:
        """Run each case that the system has, and return the figures by their rows."""
        figures: dict[str, float] = {}
        for name in work.CASES:
            if has_row(self.name, name):
                self.run_case(name)  # This warms up.
                figures |= self._measure_case(name)
        return figures

    def measure_after_pause(self, case: str) -> common.Metrics:
        """Run a case after a pause, during which the other systems may run theirs."""
        row = PAUSED_ROWS[case]
        pause_s = timing.scale_count(row.pause_s)
        time.sleep(max(0.0, self._idle_since + pause_s - time.monotonic()))
        seconds, size = self.run_case(case)
        return {row.name: size / 1e9 / seconds}

    def _measure_case(self, name: str) -> dict[str, float]:
        threads_before = read_thread_times(self._hosts)
        bytes_before = count_network_bytes(self._hosts)
        seconds, size = self.run_case(name)
        traffic = count_network_bytes(self._hosts) - bytes_before
        threads = read_thread_times(self._hosts)
        if not size:
            return {name: 1e6 * seconds}

        # Test hosts share a kernel, so a system might find a way through its memory.
        if traffic < size:
            raise RuntimeError(f"only {traffic} of {size} bytes crossed the network in {name!r}")

        gigabytes = size / 1e9
        figures = {name: gigabytes / seconds}
        if name == work.LARGE_ARGUMENT:
            used = [now - threads_before.get(thread, 0) for thread, now in threads.items()]
            figures[BUSIEST_THREAD] = max(used) / gigabytes
        if name == work.PUT:
            figures[PUT_TRAFFIC] = traffic / size
        return figures


def has_row(system: str, row: str) -> bool:
    if system == ENCRYPTING_SOCKET and row in work.CASES and not work.CASES[row].size:
        return False  # This baseline encrypts only arrays, and a small call has none.
    return system not in (SOCKET, ENCRYPTING_SOCKET) or row not in _NOT_FOR_SOCKET


def prepare_our_job(folder: Path) -> Commands:
    """Write the files of the runtime's job, and return the command that launches it."""
    caller = common.format_role("caller", "bench.hosts_ours:Caller", driver=True)
    workers = common.format_role("worker", "bench.hosts_ours:Worker", total=work.WORKERS)
    job_file = folder / "job.toml"
    job_file.write_text(caller + workers)
    host_file = folder / "hosts.txt"
    host_file.write_text(
        f"{work.CALLER_HOST} role=caller\n{work.WORKER_HOST} slots={work.WORKERS} role=worker\n"
    )
    options = [f"--job={job_file}", f"--hostfile={host_file}", "--log-dir=logs"]
    return {work.CALLER_HOST: [sys.executable, "-m", "runtime.launch", *options]}


def make_commands(module: str, *arguments: str, python: str = sys.executable) -> Commands:
    """Return the commands of a baseline, whose program takes its part from the host's name."""
    return dict.fromkeys(_HOSTS, (python, "-m", module, *arguments))


@contextmanager
def start_system(name: str, commands: Commands, hosts: Hosts, parent: Path) -> Iterator[System]:
    """Start a system in a new folder below `parent`, and kill its processes afterwards."""
    folder = parent / name.split()[0]
    folder.mkdir()
    offline.prepare_home(folder)
    environment = _ENVIRONMENT | {"HOME": str(folder)}
    address = str(folder / work.CONTROL_SOCKET)
    other_pids = hosts.list_all_pids()

    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(address, family=socket.AF_UNIX))
        output = stack.enter_context(open(folder / "output", "ab"))
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        programs = {}
        for host, command in commands.items():
            programs[host] = hosts.popen(host, *command, cwd=folder, env=environment, **streams)
            stack.callback(programs[host].wait)
            stack.callback(programs[host].kill)
        stack.callback(hosts.kill_all, besides=other_pids)

        def has_connected() -> bool:
            readable, _, _ = select.select([listener], [], [], 0.1)
            return bool(readable)

        common.wait_for(has_connected, programs[work.CALLER_HOST], folder, _LIMIT_S)
        control = stack.enter_context(listener.accept()[0])
        control.settimeout(_LIMIT_S)
        yield System(name, hosts, control, folder)


def measure_rows(turns: int = 5) -> list[Row]:
    baselines = {
        peers.RAY: make_commands("bench.hosts_ray", python=peers.prepare_python("ray")),
        TORCH: make_commands("bench.hosts_torch"),
        SOCKET: make_commands("bench.hosts_socket"),
        ENCRYPTING_SOCKET: make_commands("bench.hosts_socket", "--encrypt"),
    }
    with ExitStack() as stack:
        folder = stack.enter_context(common.make_workdir())
        hosts = stack.enter_context(make_testbed(folder, count=2))
        systems = [
            stack.enter_context(start_system(name, commands, hosts, folder))
            for name, commands in ({OURS: prepare_our_job(folder)} | baselines).items()
        ]
        sides = [Side(system.name, system.measure_cases) for system in systems]
        warm = common.take_turns("hosts", sides, turns)
        paused = {}
        for name in PAUSED_ROWS:
            sides = [Side(each.name, partial(each.measure_after_pause, name)) for each in systems]
            paused[name] = common.take_turns(f"hosts, {name} after a pause", sides, turns)

    def make_row(name: str, unit: str, figures: common.Figures = warm) -> Row:
        able = [baseline for baseline in baselines if has_row(baseline, name)]
        return Row(name, figures, name, unit, able, has_ratio=name != PUT_TRAFFIC)

    rows = []
    for name, case in work.CASES.items():
        rows.append(make_row(name, "GB/s" if case.size else "µs"))
        if name in PAUSED_ROWS:
            rows.append(make_row(PAUSED_ROWS[name].name, "GB/s", paused[name]))
        if name == work.PUT:
            rows.append(make_row(PUT_TRAFFIC, ""))
    return [*rows, make_row(BUSIEST_THREAD, "s/GB")]
