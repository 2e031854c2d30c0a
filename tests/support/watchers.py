"""Ask a worker's watcher as its agent does. Tests and the programs that they start use this."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable

from runtime.diagnosis.worker_state import Arrivals, Pulse, WorkerState
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes.jobdir import locate_worker_file
from runtime.status import watcher_protocol
from runtime.status.pulse import read_pulse

TIMEOUT_S = 60.0


def ask(spec: WorkerSpec, question: bytes) -> bytes:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect(locate_worker_file(spec.address, "watch"))
        connection.sendall(question)
        with connection.makefile("rb") as stream:
            return stream.read()


def fetch_state(spec: WorkerSpec) -> WorkerState:
    return watcher_protocol.decode_answer(ask(spec, watcher_protocol.STATE_QUESTION), WorkerState)


def fetch_arrivals(spec: WorkerSpec) -> list[Arrivals]:
    answer = ask(spec, watcher_protocol.ARRIVALS_QUESTION)
    return watcher_protocol.decode_answer(answer, list[Arrivals])


def wait_for[T](read: Callable[[], T], is_wanted: Callable[[T], object]) -> T:
    """Return the first value of `read` that is wanted."""
    deadline = time.monotonic() + TIMEOUT_S
    while not is_wanted(value := read()):
        assert time.monotonic() < deadline, value
        time.sleep(0.02)
    return value


def wait_for_state(spec: WorkerSpec, is_wanted: Callable[[WorkerState], object]) -> WorkerState:
    return wait_for(lambda: fetch_state(spec), is_wanted)


def wait_for_pulse(spec: WorkerSpec, is_wanted: Callable[[Pulse], object]) -> Pulse:
    pulse = wait_for(lambda: read_pulse(spec), lambda found: found and is_wanted(found))
    assert pulse is not None
    return pulse


def wait_for_next_pulse(spec: WorkerSpec) -> Pulse:
    now = time.monotonic()
    return wait_for_pulse(spec, lambda pulse: pulse.at > now)
