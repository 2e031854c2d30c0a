"""Look at the processes that workers have started, such as a DataLoader's workers.

They have no watcher, so their state comes from /proc and their stacks from py-spy. A host may have
hundreds, and py-spy may not get to all of them in time. So the likeliest to matter go first.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from runtime.agent.inspection.inspected import InspectedWorker
from runtime.agent.inspection.outside_stacks import (
    LOOK_TIMEOUT_S,
    OutsideStackReader,
    read_process_state,
)
from runtime.diagnosis.looks import ChildLook
from runtime.processes import proctable
from runtime.processes.disks import run_on_disk
from runtime.processes.proctable import ProcessInfo

logger = logging.getLogger(__name__)

_CPU_MEASUREMENT_S = 0.2


class _Descendant(NamedTuple):
    """A process that a worker has started, directly or not."""

    worker: InspectedWorker
    process: ProcessInfo
    name: str
    place: int
    """How many of the worker's descendants come before it, generation by generation."""


async def look_at_children(
    workers: Sequence[InspectedWorker], reader: OutsideStackReader
) -> dict[int, list[ChildLook]] | None:
    """Return looks at the descendants of each worker by its pid, within about `LOOK_TIMEOUT_S`.

    Return None if the host's processes cannot be listed in that time.
    """
    deadline = asyncio.get_running_loop().time() + LOOK_TIMEOUT_S
    try:
        descendants = await run_on_disk(_list_descendants, workers, timeout_s=LOOK_TIMEOUT_S)
    except OSError as error:
        logger.info("the children of the workers could not be listed: %s", error)
        return None

    # Give py-spy the processes that are not asleep first. Within each of the two groups, take the
    # first child of every worker, then the second, and so on.
    descendants.sort(key=lambda each: (each.process.state == "S", each.place))
    looks = await asyncio.gather(*(_look_at_child(each, reader, deadline) for each in descendants))

    looks_by_worker: dict[int, list[ChildLook]] = {worker.pid: [] for worker in workers}
    for descendant, look in zip(descendants, looks, strict=True):
        if look.process_state != "gone":
            looks_by_worker[descendant.worker.pid].append(look)
    for children in looks_by_worker.values():
        children.sort(key=lambda child: child.pid)
    return looks_by_worker


def _list_descendants(workers: Sequence[InspectedWorker]) -> list[_Descendant]:
    """Find the descendants of all workers in one pass over /proc. This blocks."""
    names: dict[int, str] = {}
    children_by_parent: dict[int, list[ProcessInfo]] = defaultdict(list)
    for process in proctable.iter_processes():
        names[process.pid] = process.name
        # Leave out this agent, which under torchrun is itself the child of a rank.
        if not process.has_exited and process.pid != os.getpid():
            children_by_parent[process.parent].append(process)

    descendants = []
    for worker in workers:
        tree = children_by_parent.pop(worker.pid, [])
        for place, process in enumerate(tree):  # Walk breadth first: the loop appends to `tree`.
            tree += children_by_parent.pop(process.pid, [])
            # Call a forked child "fork". It inherits its worker's process title, which would give
            # the same kind of child a different name in each rank.
            title = names.get(worker.pid)
            is_fork = process.name == title and worker.spec.info.name.startswith(process.name)
            name = "fork" if is_fork else process.name
            descendants.append(_Descendant(worker, process, name, place))
    return descendants


async def _look_at_child(
    child: _Descendant, reader: OutsideStackReader, deadline: float
) -> ChildLook:
    pid = child.process.pid
    cpu_percent, (stacks, problem) = await asyncio.gather(
        _measure_cpu_percent(pid), reader.read_with_py_spy(child.worker, pid, deadline)
    )
    process_state, kernel_function = read_process_state(pid)
    # Clear `holds_gil`. A single sample cannot tell whether a thread keeps the GIL, or only has it
    # at this moment.
    stacks = tuple(dataclasses.replace(stack, holds_gil=False) for stack in stacks)
    io_bytes = proctable.count_io_bytes(pid)
    return ChildLook(
        pid, child.name, process_state, cpu_percent, stacks, problem, kernel_function, io_bytes
    )


async def _measure_cpu_percent(pid: int) -> float:
    started = time.monotonic()
    before = proctable.read_process(pid)
    await asyncio.sleep(_CPU_MEASUREMENT_S)
    after = proctable.read_process(pid)
    if before is None or after is None:
        return 0.0
    return 100 * (after.cpu_s - before.cpu_s) / (time.monotonic() - started)
