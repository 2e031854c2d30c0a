"""Let a worker show its agent the calls that are running under `@rpc(kill_after=)`.

Each such call has a *note* in a folder of the worker's: a symbolic link that is named by the call's
thread, and whose target describes the call. A link appears whole, and needs no descriptor.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import NamedTuple

from runtime.processes.jobdir import locate_worker_file


class LimitedCall(NamedTuple):
    """A running call whose worker is killed if it takes longer than `limit_s`."""

    method: str
    limit_s: float
    thread_id: int
    """The kernel's number for the thread that runs the handler."""
    thread_ident: int
    """The `threading.get_ident()` of the same thread."""
    started_at: float
    """The `time.monotonic()` at which the handler has begun."""


def write_note(address: str, call: LimitedCall) -> None:
    """Note that the worker at `address` has begun `call`. This may raise `OSError`."""
    path = _locate_note(address, call)
    try:
        os.symlink(json.dumps(call), path)
    except FileNotFoundError:  # This is the worker's first note, so the folder does not exist yet.
        os.makedirs(locate_worker_file(address, "calls"), exist_ok=True)
        os.symlink(json.dumps(call), path)


def remove_note(address: str, call: LimitedCall) -> None:
    """Remove the note of `call`, and so its limit."""
    with suppress(OSError):
        os.unlink(_locate_note(address, call))


def read_notes(address: str) -> list[LimitedCall]:
    """Return the limited calls that the worker at `address` is running."""
    calls = []
    with suppress(OSError):  # Most workers have no such folder.
        for note in list(os.scandir(locate_worker_file(address, "calls"))):
            with suppress(OSError):  # The call has just ended.
                calls.append(LimitedCall(*json.loads(os.readlink(note))))
    return calls


def _locate_note(address: str, call: LimitedCall) -> str:
    return f"{locate_worker_file(address, 'calls')}/{call.thread_id}"
