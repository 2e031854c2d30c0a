"""Let the shutdown of a worker group wait for the checkpoints that outlast its workers."""

from __future__ import annotations

from contextlib import suppress

from runtime.calls import context
from runtime.control.commits.messages import GetTimeSinceProgress, WaitForSaves, compute_stall_limit
from runtime.control.public import ask_sync
from runtime.errors import Timeout

_CHECK_INTERVAL_S = 5.0


def wait_for_saves(role: str) -> bool:
    """Wait for a role's saves while they make progress. Return False if they have stalled."""
    identity = context.get_identity()
    if identity is None:
        return True  # The job has ended, and has already waited for the saves.
    stall_limit_s = compute_stall_limit(identity.options.drain_timeout)
    while True:
        with suppress(Timeout):
            ask_sync(WaitForSaves(role=role), _CHECK_INTERVAL_S)
            return True
        if ask_sync(GetTimeSinceProgress()) > stall_limit_s:
            return False
