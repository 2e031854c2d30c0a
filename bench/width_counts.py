"""Count what a worker and its test host have done since they started.

The runtime keeps no count of groups and requests, so this module wraps the methods through which
they all pass. The other figures come from the kernel.
"""

from __future__ import annotations

import functools
import json
import time
from collections import Counter
from pathlib import Path
from typing import Any

import psutil

import runtime
from runtime.calls.calling.caller import Caller
from runtime.control.requester import Requester
from runtime.weights.process_groups.side_group import SideGroup

_COUNTED_METHODS = {
    "groups": (SideGroup, "__init__"),
    "requests": (Requester, "ask"),
    "calls": (Caller, "call"),
}
_counts: Counter[str] = Counter()


def start_counting() -> None:
    """Count this process's new side groups, its requests to the master, and its RPCs."""
    for name, (owner, method) in _COUNTED_METHODS.items():
        _count_calls(name, owner, method)


def _count_calls(name: str, owner: type, method: str) -> None:
    original = getattr(owner, method)

    @functools.wraps(original)
    def count_and_call(*args: Any, **kwargs: Any) -> Any:
        _counts[name] += 1
        return original(*args, **kwargs)

    setattr(owner, method, count_and_call)


def write_counts(label: str) -> None:
    """Write this worker's counts into the folder `label`. A host's first worker adds the host's."""
    info = runtime.current_worker().actor_info
    counts: dict[str, float] = {name: _counts[name] for name in _COUNTED_METHODS}
    counts["cpu_s"] = time.process_time()
    if info.local_rank == 0:
        counts["connections"] = count_opened_connections()
        counts["received_bytes"] = count_received_bytes()
        counts["agent_cpu_s"] = read_agent_cpu_time()
        counts["clock_s"] = time.monotonic()
    folder = Path(label)
    folder.mkdir(exist_ok=True)
    (folder / f"{info.name}.json").write_text(json.dumps(counts))


def count_opened_connections() -> int:
    """Return the number of TCP connections that this host has opened, also to itself."""
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = [line.split() for line in lines if line.startswith("Tcp:")]
    return int(values[names.index("ActiveOpens")])


def count_received_bytes() -> int:
    """Return the bytes that this host has received from other hosts, with their headers."""
    return psutil.net_io_counters(pernic=True)["eth0"].bytes_recv


def read_agent_cpu_time() -> float:
    """Return the CPU seconds of this host's agent, which is an ancestor of each worker."""
    ancestors = psutil.Process().parents()
    agent = next(process for process in ancestors if process.name() == "runtime-agent")
    times = agent.cpu_times()
    return times.user + times.system
