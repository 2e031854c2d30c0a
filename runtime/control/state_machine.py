"""Define the shape of a state machine: a plain object that decides, and returns what is to be done.

A state machine does no I/O, reads no clock and draws no random numbers. The time is an argument,
and ids and ports are drawn by the sender of a request. It returns *effects*, which `service.py`
performs. So two state machines that are given the same requests have the same state.

A request that has to wait is one whose reply has not been returned yet: the state machine keeps
its `CallId` and replies later. A *query* is a read-only request. A state machine never keeps a
query. It returns `Later`, and `master.py` asks again when the topic has `Changed`.
"""

from __future__ import annotations

import functools
from collections.abc import Hashable, Mapping
from typing import Any, ClassVar, NamedTuple, Protocol, get_args

import msgspec

from runtime.base.messages import Message, Payload, Request, decode, get_tag
from runtime.base.wait_records import OpenWait
from runtime.errors import MisuseError, WireError

_SCALAR_TYPES = (str, int, float, bool)
_SCALAR_BY_ANNOTATION: dict[object, type] = {
    **{scalar: scalar for scalar in _SCALAR_TYPES},
    **{scalar | None: scalar for scalar in _SCALAR_TYPES},
}
"""The annotations of scalar fields, optional or not, each with its scalar type."""

# -- what goes in ---------------------------------------------------------------------------------


class ControlRequest[AnswerT](Request[AnswerT]):
    """A request to one state machine of the control plane, which answers with an `AnswerT`."""

    state_machine: ClassVar[str]
    """The name of the state machine that handles the request."""
    read_only: ClassVar[bool] = False
    """True for a query: it changes nothing, so it needs no log entry."""

    def get_sharing_key(self) -> Hashable | None:
        """Return what identifies a query that may get an earlier answer to an equal one.

        Return None if the answer must be the newest.
        """
        return None

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait | None:
        """Describe the wait of the user's code for this request, as one `on` these workers.

        Return None if the request is answered at once, or if only the runtime waits for it.
        """
        return None

    def list_awaited(self) -> list[OpenWait]:
        """Return `describe_wait()` in the form that a `waits.Wait` takes."""
        awaited = self.describe_wait()
        return [] if awaited is None else [awaited]


class CallId(NamedTuple):
    """Identifies one request of one client. It stays the same when the request is sent again."""

    client: str
    id: int


class Event(Payload, tag_field="event"):
    """Something that has happened. Other state machines, and the hosting process, may listen.

    An agent's reports to its launcher are events too, so that it can pass these on as they are.
    """


# -- what comes out -------------------------------------------------------------------------------


class Reply(NamedTuple):
    """The effect that answers a request."""

    call: CallId
    value: Any


class Fail(NamedTuple):
    """The effect that answers a request with an error."""

    call: CallId
    error: Exception


class WaitReason(NamedTuple):
    """Why a request has no answer yet."""

    why: str
    """The reason as a sentence, for warnings and timeouts."""
    awaited: OpenWait | None = None
    """The reason as data, or None if the request does not hold up the user's code."""
    waiter: str = ""
    """The worker on whose behalf an agent has sent the request, or "" if the sender waits."""


class Later(NamedTuple):
    """The effect that postpones a query until `topic` has `Changed`.

    The other fields are those of a `WaitReason`.
    """

    topic: str
    why: str
    awaited: OpenWait | None = None
    waiter: str = ""

    @property
    def reason(self) -> WaitReason:
        """Return why the query is postponed."""
        return WaitReason(self.why, self.awaited, self.waiter)


class Changed(NamedTuple):
    """The effect that wakes the queries that wait for `topic`: they may have an answer now."""

    topic: str


class Emit(NamedTuple):
    """The effect that publishes an event."""

    event: Event


class Send(NamedTuple):
    """The effect that sends a message to the replica of another agent. The message may be lost."""

    peer: str
    message: Message


Effect = Reply | Fail | Emit | Later | Changed | Send


# -- the state machine ----------------------------------------------------------------------------


class StateMachine:
    """The base of the control plane's state machines.

    Times are seconds of a clock that only moves forward. The default methods suit a state machine
    that keeps no waiting request and sets no deadline.
    """

    accepts: ClassVar[object]
    """The union of the `ControlRequest` classes that `handle` takes."""
    listens_to: ClassVar[tuple[type[Event], ...]] = ()
    """The classes of the events that `handle_event` takes."""

    def handle(self, request: Any, call: CallId, now: float) -> list[Effect]:
        """Carry out a request. Either raise before changing anything, or do not raise at all.

        For a query, return exactly one effect: `Reply` or `Later`.
        """
        raise NotImplementedError

    def handle_event(self, event: Any, now: float) -> list[Effect]:
        """React to an event that another state machine has emitted."""
        raise NotImplementedError

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """Forget what the process `peer` held and waited for, because it is gone for good."""
        return []

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        """Forget a waiting request whose caller has given up. Ignore an unknown one."""
        return []

    def tick(self, now: float) -> list[Effect]:
        """Do all that is due at `now`."""
        return []

    def get_deadline(self) -> float | None:
        """Return the next time at which `tick` has something to do, or None for never."""
        return None

    def explain_wait(self, call: CallId) -> WaitReason | None:
        """Describe what a request waits for. Return None if it does not wait here.

        Requests that wait for the same workers should get the very same tuple of them. The master
        then lists those workers only once.
        """
        return None

    def list_awaited_workers(self, topic: str) -> tuple[str, ...]:
        """Return the workers that hold up those queries of `topic` whose `Later` names none.

        The master asks only when somebody looks, and then once for all those queries.
        """
        return ()

    def dump(self) -> dict[str, Any]:
        """Return the whole state, including waiting requests, as plain data."""
        raise NotImplementedError

    def load(self, state: dict[str, Any]) -> None:
        """Replace the state by one that `dump` has returned."""
        raise NotImplementedError


# -- requests as plain data -----------------------------------------------------------------------


class RequestReceiver(Protocol):
    """Anything that declares the requests that it takes: a state machine, or the master."""

    @property
    def accepts(self) -> object:
        """Return the union of its request classes."""


def decode_request(receiver: RequestReceiver, data: Mapping[str, Any]) -> Any:
    """Convert plain data to one of the requests that `receiver` accepts, or raise `MisuseError`."""
    request_class = find_request_class(receiver, data)
    try:
        return decode(data, request_class)
    except WireError as error:
        raise MisuseError(
            _describe_invalid_scalar_field(request_class, data) or str(error)
        ) from None


def find_request_class(
    receiver: RequestReceiver, data: Mapping[str, Any]
) -> type[ControlRequest[Any]]:
    """Return the class that the tag in `data` names, or raise `MisuseError`."""
    classes = _index_request_classes_by_tag(receiver.accepts)
    tag = data.get("op")
    request_class = classes.get(str(tag))
    if request_class is None:
        name = next(iter(classes.values())).state_machine
        raise MisuseError(f"{name} has no operation {tag!r}; it has {', '.join(sorted(classes))}")
    return request_class


def is_query(receiver: RequestReceiver, data: Mapping[str, Any]) -> bool:
    """Return whether `data` is one of the read-only requests of `receiver`."""
    request_class = _index_request_classes_by_tag(receiver.accepts).get(str(data.get("op")))
    return request_class is not None and request_class.read_only


@functools.cache
def _index_request_classes_by_tag(accepts: Any) -> dict[str, type[ControlRequest[Any]]]:
    """Map tags to the classes of a union. Decoding to one class is faster than to a union."""
    classes = get_args(accepts) or (accepts,)
    return {get_tag(request_class): request_class for request_class in classes}


def _describe_invalid_scalar_field(
    request_class: type[ControlRequest[Any]], data: Mapping[str, Any]
) -> str | None:
    """Name a scalar field, such as a user's argument, that is missing or has the wrong type."""
    for field in msgspec.structs.fields(request_class):
        scalar = _SCALAR_BY_ANNOTATION.get(field.type)
        if scalar is None or not (field.required or field.encode_name in data):
            continue
        value = data.get(field.encode_name)
        try:
            decode(value, field.type)
        except WireError:
            tag = get_tag(request_class)
            return f"{tag!r} needs {field.name!r} of type {scalar.__name__}, found {value!r}"
    return None
