"""Kill the workers whose handlers run longer than their `@rpc(kill_after=)`.

A worker notes its running calls in files (`processes/limited_calls.py`), and a thread can write its
stack at a signal. So the kill does not depend on the worker's GIL.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from runtime.agent.inspection import signal_stacks, watcher_client
from runtime.agent.inspection.inspected import InspectedWorker, WorkerSupervisor
from runtime.base.awake_clock import AwakeClock
from runtime.base.user_program.user_code import is_user_file
from runtime.diagnosis.stack_clues import format_place, is_in_debugger
from runtime.diagnosis.worker_state import ThreadStack
from runtime.processes import limited_calls
from runtime.processes.jobdir import locate_worker_file

_CHECK_INTERVAL_S = 0.5
_WATCHER_TIMEOUT_S = 0.5
_SIGNAL_TIMEOUT_S = 1.0


async def enforce_time_limits(supervisor: WorkerSupervisor) -> None:
    """Watch the limited calls of this host's workers, until this is cancelled."""
    # Measure with a clock that leaves out the time in which a scheduler has suspended the job. The
    # clock detects that by a gap between two ticks, so tell it that a round of the loop may take as
    # long as the wait for stacks.
    clock = AwakeClock(_WATCHER_TIMEOUT_S + _SIGNAL_TIMEOUT_S)
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        now = time.monotonic()
        clock.tick(now)
        kills = []
        for worker in supervisor.list_inspected_workers():
            calls = limited_calls.read_notes(worker.spec.address)
            overdue = [call for call in calls if clock.measure(call.started_at, now) > call.limit_s]
            if overdue:
                # Blame the call that began first. The later ones may only be waiting for it, for
                # example for a lock that it holds.
                first = min(overdue, key=lambda call: call.started_at)
                kills.append(_kill_for_call(supervisor, worker, first))
        await asyncio.gather(*kills)


async def _kill_for_call(
    supervisor: WorkerSupervisor, worker: InspectedWorker, call: limited_calls.LimitedCall
) -> None:
    """Kill a worker whose `call` is overdue, and name the line at which that call stands."""
    spec = worker.spec
    stacks = await _collect_stacks(worker)
    if call not in limited_calls.read_notes(spec.address):
        return  # The call has ended while the stacks were collected.

    # Remove the call's limit even if we spare it because it is in the debugger. Otherwise it would
    # be killed as soon as it continues.
    limited_calls.remove_note(spec.address, call)
    # Ignore the user's frames, since the debugger may itself be running the user's code.
    library_frames = [frame for stack in stacks for frame in stack.frames if not frame.is_user]
    if is_in_debugger(library_frames):
        return
    cause = describe_overdue_call(call, stacks, spec.entry.target)
    supervisor.kill_with_cause(spec.info.name, spec.incarnation, cause, "")


async def _collect_stacks(worker: InspectedWorker) -> Sequence[ThreadStack]:
    # Ask the watcher first, since the signal can crash a worker that is running Python code.
    state = await watcher_client.fetch_state(worker.spec, _WATCHER_TIMEOUT_S)
    if state is not None:
        return state.stacks
    deadline = asyncio.get_running_loop().time() + _SIGNAL_TIMEOUT_S
    return await signal_stacks.collect_stacks(
        worker.pid, locate_worker_file(worker.spec.address, "stack"), deadline
    )


def describe_overdue_call(
    call: limited_calls.LimitedCall, stacks: Sequence[ThreadStack], entry_target: str
) -> str:
    """Return the cause of death for a worker with these `stacks`, whose `call` is overdue."""
    own_place = ""
    rival_place = ""
    for stack in stacks:
        frames = [frame for frame in stack.frames if is_user_file(frame.file, entry_target)]
        # The watcher knows a thread by Python's number, and the signal by the kernel's.
        runs_call = stack.thread == call.thread_ident or stack.name == str(call.thread_id)
        if frames and runs_call:
            own_place = f", at {format_place(frames[0])}"
        elif frames and stack.holds_gil:
            # The call may be late only because this other thread holds the GIL.
            rival_place = f", while another thread was busy at {format_place(frames[0])}"
    overrun = f"{call.method}() ran longer than its kill_after of {call.limit_s:g} s"
    return overrun + own_place + rival_place
