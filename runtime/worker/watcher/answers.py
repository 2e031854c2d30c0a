"""Put together what a watcher says about its worker."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from runtime.base import held_values, waits
from runtime.base.gpu import is_cuda_started
from runtime.base.imports import get_imported
from runtime.base.wait_records import DRAINING, OpenWait
from runtime.diagnosis.worker_state import SOME_COLLECTIVE, Arrivals, WorkerState
from runtime.status.pulse import IDLE, SAVE, WORK, PulseCounters, TimeUse, shorten_description
from runtime.worker.watcher.flight_recorder import FlightRecorder
from runtime.worker.watcher.source_lines import SourceLines
from runtime.worker.watcher.stacks import StackReader

if TYPE_CHECKING:
    from runtime.plan.worker_spec import WorkerSpec

_NUMBER_PATTERN = r"\b\d+\b"
"""Waits that differ only in a number, such as that of a step or an actor, are summed as one."""


class AnswerBuilder:
    """Reads the state of this process. It imports no library, and never starts CUDA."""

    def __init__(self, spec: WorkerSpec, started_at: float) -> None:
        self._stack_reader = StackReader(spec.entry.target, SourceLines(started_at))
        self._recorder = FlightRecorder(
            worker_name=spec.info.name,
            host_address=spec.host_address,
            describe_call_path=self._stack_reader.describe_call_path,
        )

    def build_state(self) -> WorkerState:
        """Return what the worker is doing now."""
        open_waits = tuple(waits.list_open_waits())
        served_calls = tuple(waits.list_served_calls())
        working_threads = {wait.thread for wait in open_waits}
        working_threads.update(call.thread for call in served_calls)
        stacks = self._stack_reader.read_stacks(working_threads)
        groups, recorder_problem = self._recorder.describe_groups()
        last_call = waits.progress.last_call
        return WorkerState(
            stacks=stacks,
            waits=open_waits,
            served_calls=served_calls,
            queues=tuple(waits.list_queue_levels()),
            groups=groups,
            recorder_problem=recorder_problem,
            has_started_cuda=is_cuda_started(),
            only_serves=waits.main_thread.only_serves,
            last_call=None if last_call is None else last_call.describe(),
            filled_queues=tuple(waits.filled_queues.copy()),
        )

    def list_arrivals(self) -> list[Arrivals]:
        """Return when this rank has entered the recent collectives of each process group."""
        return self._recorder.list_arrivals()

    def read_counters(self) -> PulseCounters:
        """Return the counters for a pulse. This is cheap enough for every second."""
        calls_served, items_moved = waits.count_progress()
        collectives_done, is_in_collective = self._recorder.count_collectives()
        oldest_wait = waits.find_oldest_wait()
        waiting_for = ""
        if oldest_wait is not None:
            waiting_for = oldest_wait.what
        elif is_in_collective:
            waiting_for = SOME_COLLECTIVE
        oldest_call = max(waits.list_served_calls(), key=lambda call: call.seconds, default=None)
        return PulseCounters(
            calls_served=calls_served,
            items_moved=items_moved,
            update_steps=waits.progress.update_steps,
            barriers_passed=waits.progress.barriers_passed,
            collectives_done=collectives_done,
            has_process_group=self._recorder.has_process_group(),
            is_waiting=oldest_wait is not None or is_in_collective,
            waiting_for=waiting_for,
            serving_s=None if oldest_call is None else oldest_call.seconds,
            serving_method="" if oldest_call is None else oldest_call.method,
            held_bytes=held_values.count_bytes(),
        )

    def find_time_use(self) -> TimeUse:
        """Return what the worker spends this moment on. A collective counts as work."""
        if waits.main_thread.only_serves:
            calls = waits.list_served_calls()
            if not calls:
                return IDLE
            running_count = sum(call.has_begun for call in calls)
            wait = _find_draining_update() or waits.find_wait_of_all_handlers(running_count)
        else:
            wait = waits.find_wait_of_program()
        if wait is None:
            return WORK
        if wait.kind == "checkpoint":
            return SAVE
        return "wait", shorten_description(re.sub(_NUMBER_PATTERN, "N", wait.what))


def _find_draining_update() -> OpenWait | None:
    """Return an update's wait for running requests. It keeps all new ones out of the engine."""
    if get_imported("runtime.weights.receive.readers") is None:
        return None
    return next((wait for wait in waits.list_open_waits() if wait.what.startswith(DRAINING)), None)
