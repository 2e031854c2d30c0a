"""Take a call from the thread that makes it to the peer loop."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from runtime.base import limits
from runtime.base.checks import check_int, check_seconds
from runtime.calls.caller import Caller
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.gpu_staging import is_in_event_loop
from runtime.calls.handler_context import current_handler
from runtime.calls.method import StubBase, get_rpc_name
from runtime.calls.outgoing import AnswerCallback, CallOptions, OutgoingCall, measure_size
from runtime.errors import RuntimeFault
from runtime.wire.codec import Encoded, encode_arguments


def check_options(timeout: float | None, retry: int, idempotent: bool) -> CallOptions:
    """The options of a call, if they are any; else `MisuseError`."""
    limit, tries = check_seconds("timeout", timeout, above_0=True), check_int("retry", retry, 0)
    return CallOptions(limit, tries, bool(idempotent))


MethodRef = str | Callable[..., Any] | StubBase
"""What to call: a name, a function that has one, or a stub."""


class PreparedCall(NamedTuple):
    """What is asked of a member: the method, its arguments, and how it is called."""

    method: str
    parcel: Encoded
    options: CallOptions


# the way there


def prepare_call(
    endpoint: Endpoint,
    targets: Sequence[str],
    method: MethodRef,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: CallOptions,
) -> PreparedCall:
    """On the caller's thread: a call to be sent to each of `targets`. What is changed after this does not travel. Waits
    while a target is behind with what it was sent. Raises `MisuseError`."""
    name = get_rpc_name(method)
    parcel = encode_arguments(args, kwargs, wait_for_gpu=not is_in_event_loop(), for_staging=True)
    endpoint.admit(targets, measure_size(*parcel), options.timeout)
    within = current_handler.get()  # the handler that this code runs in
    options = options if within is None else options._replace(parent=within)
    # `first` is what makes a call a broadcast.
    return PreparedCall(name, endpoint.stage(parcel, broadcast=options.first), options)


def create_future(
    endpoint: Endpoint, method: str, target: str, calls: Sequence[OutgoingCall]
) -> Future[Any]:
    """The result of `calls`: empty now, `start_call` appends to it on the loop."""
    caller = endpoint.caller
    describe = partial(describe_wait, caller, method, target, calls)
    return Future(endpoint.mailbox, calls, describe, caller.abandon_all)


def describe_wait(caller: Caller, method: str, target: str, calls: Sequence[OutgoingCall]) -> str:
    """In words, what the result of `calls` waits for."""
    open_calls = [call for call in list(calls) if call.waiter is not None]
    text = f"the result of {method}() of {target}"
    if not open_calls:
        return text
    waits = "; ".join(f"{call.target}: {caller.why(call)}" for call in open_calls[:4])
    more = f"; and {len(open_calls) - 4} more" if len(open_calls) > 4 else ""
    return f"{text}: no answer yet from {waits}{more}"


def start_call(
    endpoint: Endpoint,
    target: str,
    request: PreparedCall,
    waiter: AnswerCallback,
    calls: list[OutgoingCall],
) -> None:
    """On the loop: make one call, and note it in `calls`."""
    method, parcel, options = request
    try:
        calls.append(endpoint.caller.call(target, method, parcel, waiter, options))
    except RuntimeFault as error:
        waiter(OutgoingCall(0, target, method, parcel, options), None, error)
    except Exception as error:  # noqa: BLE001 - the caller waits on another thread
        fault = RuntimeFault(f"{target}.{method}() cannot be sent: {limits.explain(error)}")
        fault.__cause__ = error
        waiter(OutgoingCall(0, target, method, parcel, options), None, fault)


def make_settler(future: Future[Any]) -> AnswerCallback:
    """Of a call whose answer is the future's."""
    return lambda _, value, error: future.settle(value, error)
