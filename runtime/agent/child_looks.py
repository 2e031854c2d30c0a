"""Look at the processes that a worker has started, such as a DataLoader's workers.

They have no watcher, so their state comes from /proc and their stacks from py-spy.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import time

from runtime.agent.inspected import InspectedWorker
from runtime.agent.outside_stacks import LOOK_TIMEOUT_S, OutsideStackReader, read_process_state
from runtime.diagnosis.looks import ChildLook
from runtime.processes import process_stats, proctable
from runtime.processes.disks import run_on_disk

_CPU_MEASUREMENT_S = 0.2


async def look_at_children(
    worker: InspectedWorker, reader: OutsideStackReader
) -> tuple[ChildLook, ...]:
    """Return a look at each descendant of a worker, within about `LOOK_TIMEOUT_S`."""
    deadline = asyncio.get_running_loop().time() + LOOK_TIMEOUT_S
    # A process may have thousands of threads, each with its own list of children.
    children = await run_on_disk(_list_own_descendants, worker.pid, timeout_s=LOOK_TIMEOUT_S)
    looks = await asyncio.gather(
        *(_look_at_child(worker, child, reader, deadline) for child in children)
    )
    return tuple(look for look in looks if look.process_state != "gone")


def _list_own_descendants(pid: int) -> list[proctable.ProcessInfo]:
    """Return a worker's descendants without this agent, which an adopted rank may have started."""
    descendants = proctable.list_descendants(pid)
    agent_pids = {os.getpid(), *(info.pid for info in proctable.list_descendants())}
    if pid in agent_pids:
        return descendants
    return [info for info in descendants if info.pid not in agent_pids]


async def _look_at_child(
    worker: InspectedWorker,
    child: proctable.ProcessInfo,
    reader: OutsideStackReader,
    deadline: float,
) -> ChildLook:
    cpu_percent, (stacks, problem) = await asyncio.gather(
        _measure_cpu_percent(child.pid), reader.read_with_py_spy(worker, child.pid, deadline)
    )
    process_state, kernel_function = read_process_state(child.pid)
    # One look does not tell whether a thread keeps the GIL, or only has it at this moment.
    stacks = tuple(dataclasses.replace(stack, holds_gil=False) for stack in stacks)
    return ChildLook(
        child.pid, child.name, process_state, cpu_percent, stacks, problem, kernel_function
    )


async def _measure_cpu_percent(pid: int) -> float:
    started = time.monotonic()
    before = process_stats.read_stats(pid)
    await asyncio.sleep(_CPU_MEASUREMENT_S)
    after = process_stats.read_stats(pid)
    if before is None or after is None:
        return 0.0
    return 100 * (after.cpu_s - before.cpu_s) / (time.monotonic() - started)
