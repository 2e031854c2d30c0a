"""Define how an agent asks the watcher thread of a local worker, and how it gets stacks without it.

The agent connects to the socket at `locate_watcher_socket`, sends one question, and reads the
answer until the stream ends. The answer is JSON, since a plain script must not import msgspec. An
empty answer means that the watcher has failed, or is still busy with earlier questions.

A watcher cannot answer while another thread holds the GIL. The agent may then send `STACK_SIGNAL`
to one thread at a time, with `tgkill`. Python's `faulthandler` appends that thread's stack to the
file at `locate_stack_file`. The agent must check first that this file exists, that the process
catches the signal, and that the thread does not block it, as the watcher's own threads do.

Every worker imports this module as it starts, so it must stay light.
"""

from __future__ import annotations

import dataclasses
import json
import signal
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from runtime.diagnosis.worker_state import Arrivals, WorkerState
    from runtime.plan.worker_spec import WorkerSpec

STATE_QUESTION = b"s"
"""Asks for the worker's `WorkerState`. `decode_state` reads the answer."""
ARRIVALS_QUESTION = b"a"
"""Asks for the `Arrivals` of each process group. `decode_arrivals` reads the answer."""

STACK_SIGNAL = signal.SIGRTMIN + 11
"""The signal at which a thread writes its own stack. Programs mostly use the first few."""


def locate_watcher_socket(spec: WorkerSpec) -> str:
    """Return the path of the unix socket at which a worker's watcher answers."""
    return spec.address.removeprefix("ipc://") + ".watch"


def locate_stack_file(spec: WorkerSpec) -> str:
    """Return the file to which `STACK_SIGNAL` makes a thread append. The agent may empty it."""
    return spec.address.removeprefix("ipc://") + ".stack"


def encode_answer(answer: WorkerState | list[Arrivals]) -> bytes:
    """Encode a watcher's answer. A lone surrogate in a text becomes a question mark."""
    text = json.dumps(answer, default=_convert_record_to_dict, ensure_ascii=False)
    return text.encode(errors="replace")


def decode_state(answer: bytes) -> WorkerState:
    """Decode the answer to `STATE_QUESTION`. Raises `ValueError` if it is empty or cut off."""
    from runtime.diagnosis.worker_state import WorkerState

    state: WorkerState = _decode_answer(answer, WorkerState)
    return state


def decode_arrivals(answer: bytes) -> list[Arrivals]:
    """Decode the answer to `ARRIVALS_QUESTION`. Raises `ValueError` if it is empty or cut off."""
    from runtime.diagnosis.worker_state import Arrivals

    arrivals: list[Arrivals] = _decode_answer(answer, list[Arrivals])
    return arrivals


def _convert_record_to_dict(record: Any) -> dict[str, Any]:
    return {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}


def _decode_answer(answer: bytes, answer_type: Any) -> Any:
    import msgspec  # Only agents decode.

    try:
        return msgspec.json.decode(answer, type=answer_type)
    except msgspec.DecodeError as error:
        raise ValueError(f"the watcher's answer cannot be read: {error}") from None
