"""Count the calls of an `Endpoint`, and send casts from it without a `RoleGroup`."""

from typing import NamedTuple

from runtime.calls.calling.caller import _log_undelivered_cast
from runtime.calls.endpoint import Endpoint
from runtime.wire import codec


class CallCounts(NamedTuple):
    """An endpoint's totals since its start, and the work that is under way now."""

    calls_out: int
    """The calls and casts that were made."""
    calls_in: int
    """The calls and casts that came in."""
    outstanding: int
    """The outgoing calls that have no answer yet."""
    running: int
    """The incoming calls that run or are queued."""
    queued: int
    """The incoming calls that wait for their turn."""
    late_answers: int
    """The answers that were dropped because their call had timed out or was cancelled."""


def count_calls(endpoint: Endpoint) -> CallCounts:
    caller = endpoint.caller
    callee = endpoint._callee
    executor = callee._executor
    callbacks = [call.callback for call in caller.list_open_calls()]
    queues = [executor.sync_limit, *executor._limit_by_method.values(), executor._posted_calls]
    return CallCounts(
        calls_out=caller.calls_made,
        calls_in=callee.calls_received,
        outstanding=sum(callback is not _log_undelivered_cast for callback in callbacks),
        running=sum(map(len, callee._calls.copy().values())),
        queued=sum(map(len, queues)),
        late_answers=caller.late_answers,
    )


def send_cast(endpoint, target, method, args=(), kwargs=None):
    """Call `method` of `target` from the peer loop, without an answer."""
    payload = endpoint.stage(codec.encode_arguments(args, kwargs, wait_for_gpu=False))
    endpoint.caller.cast(target, method, payload)
