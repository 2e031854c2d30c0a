"""Look at one worker process, in the gentlest way that gives its stacks.

1. Its watcher answers whenever Python can run in it, and also knows what the worker waits for.
2. py-spy reads its memory, which also works while the GIL is held or the process is stopped.
3. A signal makes each thread write its own stack (`signal_stacks.py`). A signal can cut a sleep in
   C code short, so it is sent only if the watcher has not run for some seconds.

A host's look ends after about a second, whatever is still missing.
"""

from __future__ import annotations

import asyncio
import dataclasses
from typing import NamedTuple

from runtime.agent.inspection import signal_stacks, watcher_client
from runtime.agent.inspection.inspected import InspectedWorker
from runtime.agent.inspection.outside_stacks import (
    LOOK_TIMEOUT_S,
    OutsideStackReader,
    read_process_state,
)
from runtime.base.concurrency import aio
from runtime.diagnosis.activity import is_pulse_stale
from runtime.diagnosis.looks import StackSource, WorkerActivity, WorkerLook
from runtime.diagnosis.worker_state import ThreadStack, WorkerState
from runtime.processes.jobdir import locate_worker_file

_WATCHER_HEAD_START_S = 0.3
"""How long the watcher has to answer before the other ways are tried as well."""

_UNLIKELY_ANSWER_WAIT_S = 0.1
"""How long it has if its process is stopped, or if it has missed its pulses."""

_TIME_FOR_SIGNALS_S = 0.3
"""The part of a look that py-spy must leave, in case it fails."""

_QUICK_LOOK_TIMEOUT_S = 0.5


class _FoundStacks(NamedTuple):
    """The stacks that were found without the watcher, or the reason why there are none."""

    source: StackSource
    stacks: tuple[ThreadStack, ...] = ()
    problem: str = ""


async def look_through_watcher(worker: InspectedWorker, activity: WorkerActivity) -> WorkerLook:
    """Ask only the worker's watcher, and not even that if it is unlikely to answer."""
    process_state, kernel_function = read_process_state(worker.pid)
    state = None
    if process_state != "stopped" and not is_pulse_stale(activity.pulse_age_s):
        state = await watcher_client.fetch_state(worker.spec, _QUICK_LOOK_TIMEOUT_S)
    if state is None:
        problem = "its watcher does not answer"
        return WorkerLook(activity, process_state, kernel_function, stack_problem=problem)
    return WorkerLook(activity, process_state, kernel_function, state, "watcher")


async def look_at_worker(
    worker: InspectedWorker, activity: WorkerActivity, reader: OutsideStackReader
) -> WorkerLook:
    """Return a look at a worker without its children, within about `LOOK_TIMEOUT_S`."""
    deadline = asyncio.get_running_loop().time() + LOOK_TIMEOUT_S
    # Read the process's state before asking its watcher thread, since the question wakes the
    # process up.
    process_state, kernel_function = read_process_state(worker.pid)
    should_answer = process_state != "stopped" and not is_pulse_stale(activity.pulse_age_s)

    question = watcher_client.fetch_state(worker.spec, LOOK_TIMEOUT_S)
    async with aio.background(question, "question to a watcher") as answer:
        head_start_s = _WATCHER_HEAD_START_S if should_answer else _UNLIKELY_ANSWER_WAIT_S
        await asyncio.wait([answer], timeout=head_start_s)
        state = answer.result() if answer.done() else None
        if state is None:
            found = await _find_stacks_from_outside(worker, activity, reader, deadline)
            # Still wait for the watcher if it should be able to answer. On a busy host it may only
            # be late, and its answer has the worker's waits as well as the stacks.
            if should_answer or answer.done():
                state = await answer

    if state is not None:
        return WorkerLook(activity, process_state, kernel_function, state, "watcher")
    state = WorkerState(stacks=found.stacks)
    return WorkerLook(activity, process_state, kernel_function, state, found.source, found.problem)


async def _find_stacks_from_outside(
    worker: InspectedWorker, activity: WorkerActivity, reader: OutsideStackReader, deadline: float
) -> _FoundStacks:
    """Try py-spy, and then the signal if that is safe."""
    process_state, _ = read_process_state(worker.pid)
    is_stale = is_pulse_stale(activity.pulse_age_s)
    # If the watcher thread has stopped writing its counters (the pulse), another thread probably
    # keeps the GIL, unless the whole process is stopped. Do not signal a stopped process: it would
    # get the signal much later, when it is healthy again.
    is_gil_kept = is_stale and process_state != "stopped"
    py_spy_deadline = deadline - _TIME_FOR_SIGNALS_S if is_gil_kept else deadline
    stacks, problem = await reader.read_with_py_spy(worker, worker.pid, py_spy_deadline)
    if stacks:
        if not is_gil_kept:
            # Clear `holds_gil`. Some thread has the GIL at almost any moment, which matters only if
            # that thread keeps it.
            stacks = tuple(dataclasses.replace(stack, holds_gil=False) for stack in stacks)
        return _FoundStacks("py-spy", stacks)

    if is_gil_kept:
        stack_file = locate_worker_file(worker.spec.address, "stack")
        stacks = await signal_stacks.collect_stacks(worker.pid, stack_file, deadline)
        if stacks:
            return _FoundStacks("signal", await reader.add_user_code(worker, worker.pid, stacks))
    elif activity.pulse_age_s is not None and process_state in ("running", "asleep"):
        problem = f"Python has been unable to answer for a moment, so try again; {problem}"
    return _FoundStacks("none", problem=problem)
