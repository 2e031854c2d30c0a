"""Every call of a program passes here, a single one, too: from its thread to the peer loop, and back.

`request` and `start` are the way there. `one` and `All` take the answers, on the loop, and settle the future
that the caller holds. Which calls are made is decided in `actor`, `group` and `balance`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from runtime.base import limits
from runtime.base.checks import seconds, whole
from runtime.calls.caller import Caller
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.method import Named, rpc_name
from runtime.calls.outgoing import CallOptions, Outgoing, Waiter, size_of
from runtime.calls.pending import is_on_loop
from runtime.calls.running import current_handler
from runtime.errors import CallGroupError, Failure, PeerLostError, RuntimeFault
from runtime.job import ActorInfo
from runtime.wire.codec import Encoded, encode_arguments


def checked_options(timeout: float | None, retry: int, idempotent: bool) -> CallOptions:
    """The options of a call, if they are any; else `MisuseError`."""
    limit, tries = seconds("timeout", timeout, above_0=True), whole("retry", retry, 0)
    return CallOptions(limit, tries, bool(idempotent))


Method = str | Callable[..., Any] | Named
"""What to call: a name, a function that has one, or a stub."""


class Request(NamedTuple):
    """What is asked of a member: the method, its arguments, and how it is called."""

    method: str
    parcel: Encoded
    options: CallOptions


# the way there


def request(
    endpoint: Endpoint,
    targets: Sequence[str],
    method: Method,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: CallOptions,
) -> Request:
    """On the caller's thread: a call to be sent to each of `targets`. What is changed after this does not travel. Waits
    while a target is behind with what it was sent. Raises `MisuseError`."""
    name = rpc_name(method)
    parcel = encode_arguments(args, kwargs, wait_for_gpu=not is_on_loop(), for_staging=True)
    endpoint.admit(targets, size_of(*parcel), options.timeout)
    within = current_handler.get()  # the handler that this code runs in
    options = options if within is None else options._replace(within=within)
    # `first` is what makes a call a broadcast.
    return Request(name, endpoint.stage(parcel, broadcast=options.first), options)


def future_of(
    endpoint: Endpoint, method: str, target: str, calls: Sequence[Outgoing]
) -> Future[Any]:
    """The result of `calls`: empty now, `start` appends to it on the loop."""
    caller = endpoint.caller
    describe = partial(waits_for, caller, method, target, calls)
    return Future(endpoint.mailbox, calls, describe, caller.abandon_all)


def waits_for(caller: Caller, method: str, target: str, calls: Sequence[Outgoing]) -> str:
    """In words, what the result of `calls` waits for."""
    open_calls = [call for call in list(calls) if call.waiter is not None]
    text = f"the result of {method}() of {target}"
    if not open_calls:
        return text
    waits = "; ".join(f"{call.target}: {caller.why(call)}" for call in open_calls[:4])
    more = f"; and {len(open_calls) - 4} more" if len(open_calls) > 4 else ""
    return f"{text}: no answer yet from {waits}{more}"


def start(
    endpoint: Endpoint,
    target: str,
    request: Request,
    waiter: Waiter,
    calls: list[Outgoing],
) -> None:
    """On the loop: make one call, and note it in `calls`."""
    method, parcel, options = request
    try:
        calls.append(endpoint.caller.call(target, method, parcel, waiter, options))
    except RuntimeFault as error:
        waiter(Outgoing(0, target, method, parcel, options), None, error)
    except Exception as error:  # noqa: BLE001 - the caller waits on another thread
        fault = RuntimeFault(f"{target}.{method}() cannot be sent: {limits.explain(error)}")
        fault.__cause__ = error
        waiter(Outgoing(0, target, method, parcel, options), None, fault)


# who waits for the answers, on the loop


def one(future: Future[Any]) -> Waiter:
    """Of a call whose answer is the future's."""
    return lambda _, value, error: future.settle(value, error)


class All:
    """The answers of all `members`, one future."""

    def __init__(
        self,
        future: Future[list[Any]],
        members: Sequence[ActorInfo],
        method: str,
        return_exceptions: bool,
    ) -> None:
        self._future = future
        self._members = members
        self._method = method
        self._return_exceptions = return_exceptions
        self._results: list[Any] = [None] * len(members)
        self._errors: dict[int, Exception] = {}
        self._left = len(members)
        if not members:
            self._finish()

    def member(self, index: int) -> Waiter:
        """Who waits for member `index`."""
        return lambda _, value, error: self.take(index, value, error)

    def take(self, index: int, value: Any, error: Exception | None = None) -> None:
        if error is None or self._return_exceptions:
            self._results[index] = value if error is None else error
        else:
            self._errors[index] = error
        self._left -= 1
        if not self._left:
            self._finish()

    def _finish(self) -> None:
        """All have answered."""
        if not self._errors:
            self._future.settle(self._results)
            return
        partial = {i: r for i, r in enumerate(self._results) if i not in self._errors}
        error = group_error(self._method, self._members, self._errors, partial)
        self._future.settle(error=error)


def group_error(
    method: str,
    members: Sequence[ActorInfo],
    errors: Mapping[int, Exception],
    partial: dict[int, Any],
) -> CallGroupError:
    """What a call of `members` failed with: `errors` and the results of the others, by place."""
    failures = []
    texts = []
    for index, error in sorted(errors.items()):
        info = members[index]
        cause = error.cause if isinstance(error, PeerLostError) else _headline(error)
        failures.append(Failure(info.role, info.rank, info.host, cause, (), error))
        # Why a connection has ended, a limit perhaps, stands only in the error's text.
        text = _headline(error) if cause == "connection lost" else cause
        texts.append(f"{info.role}-{info.rank}: {text}")
    told = "; ".join(texts[:8])
    more = f"; and {len(failures) - 8} more" if len(failures) > 8 else ""
    return CallGroupError(
        f"{method}() failed in {len(failures)} of {len(members)} members: {told}{more}",
        [errors[index] for index in sorted(errors)],
        failures,
        partial,
    )


def _headline(error: Exception) -> str:
    return str(error).partition("\n")[0].partition(" (raised in ")[0]
