"""Count the calls of an `Endpoint`, and send casts from it without a `RoleGroup`."""

from typing import NamedTuple

from runtime.calls import submit
from runtime.calls.endpoint import Endpoint
from runtime.calls.outgoing import DEFAULT_OPTIONS
from runtime.calls.unread import count_event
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
    queues = [executor.sync_limit, *executor._limit_by_method.values(), executor._posted_calls]
    return CallCounts(
        calls_out=caller.calls_made,
        calls_in=callee.calls_received,
        outstanding=len(caller.list_open_calls()),
        running=sum(map(len, callee._calls.copy().values())),
        queued=sum(map(len, queues)),
        late_answers=caller.late_answers,
    )


def send_cast(endpoint, target, method, args=(), kwargs=None):
    """Call `method` of `target` from the peer loop, and drop the result."""
    payload = endpoint.stage(codec.encode_arguments(args, kwargs, wait_for_gpu=False))
    prepared = submit.PreparedCall(method, payload, DEFAULT_OPTIONS)
    submit.start_cast(endpoint, target, prepared, count_event())
