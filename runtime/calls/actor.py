"""One member of a role, and calling it.

A member is known by name, from the plan: it need not run yet, and after a restart the same object
reaches the new process. Arguments are encoded on the caller's thread, so that what cannot be sent is
refused before anything is; the calls themselves are made on the peer loop.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NoReturn

from runtime.calls import context, role_owners, submit
from runtime.calls.endpoint import PING, Endpoint
from runtime.calls.future import Future
from runtime.calls.outgoing import DEFAULT_OPTIONS, CallOptions, OutgoingCall
from runtime.calls.stream_consumer import CallStream, StreamBuffer, StreamSource
from runtime.calls.submit import MethodRef
from runtime.job import ActorInfo


def no_attribute(self: object, name: str) -> NoReturn:
    """A `__getattr__` that helps those who write `group.hello("x")`, as with Ray."""
    hint = "" if name.startswith("_") else f'; to call a remote method, write call("{name}", ...)'
    raise AttributeError(f"{type(self).__name__} has no attribute {name!r}{hint}")


class RoleActor:
    """One member of a role: `name` ("actor-3"), `role`, `rank`, and `info` with all the plan says."""

    def __init__(
        self, info: ActorInfo, endpoint: Endpoint, options: CallOptions = DEFAULT_OPTIONS
    ) -> None:
        self.info = info
        self._endpoint = endpoint
        self._options = options
        self._owner = role_owners.find_owner(info.role)
        """The worker group that this keeps alive, if the role is one."""

    @property
    def name(self) -> str:
        return self.info.name

    @property
    def role(self) -> str:
        return self.info.role

    @property
    def rank(self) -> int:
        return self.info.rank

    def options(
        self, *, timeout: float | None = None, retry: int = 0, idempotent: bool = False
    ) -> RoleActor:
        """The same member, called with a deadline of `timeout` seconds. An `idempotent` call is sent
        again up to `retry` times, to the member's next start, when it dies before it answers."""
        options = submit.check_options(timeout, retry, idempotent)
        return RoleActor(self.info, self._endpoint, options)

    def call(self, method: MethodRef, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Call `method` (a name or a function). A member that is still starting is waited for.

        Raises `MisuseError` for arguments that cannot be sent. The future fails with `RemoteError`
        (what the handler raised, and an instance of its class), `NotExposedError`, `ArgumentError`,
        `PeerLostError` or `Timeout`.
        """
        endpoint, target = self._endpoint, self.info.name
        request = submit.prepare_call(endpoint, (target,), method, args, kwargs, self._options)
        calls: list[OutgoingCall] = []
        future = submit.create_future(endpoint, request.method, target, calls)
        endpoint.mailbox.run(
            submit.start_call, endpoint, target, request, submit.make_settler(future), calls
        )
        return future

    def cast(self, method: MethodRef, /, *args: Any, **kwargs: Any) -> None:
        """Call `method` one way: nobody hears whether it arrived or what came of it. Waits while the
        member is behind with what it was sent; in an async handler that is `Full`."""
        name, parcel, options = self._request(method, args, kwargs)
        self._endpoint.check_room_for_cast((self.name,), name)
        caller = self._endpoint.caller
        self._endpoint.mailbox.run(caller.cast, self.name, name, parcel, options.parent)

    def stream(self, method: MethodRef, /, *args: Any, **kwargs: Any) -> CallStream[Any]:
        """Call a generator method: what it yields, item by item, for `for` or `async for`. Closing or
        dropping the stream closes the generator; a deadline holds for the whole stream. A method that
        is no generator gives its result as the one item."""
        request = self._request(method, args, kwargs)
        feed = StreamBuffer[Any](
            self._endpoint, request.method, self.name, 1, lambda errors: errors[0]
        )
        StreamSource(feed, 0).open(self.name, request)
        return CallStream(feed)

    def ping(self) -> Future[float]:
        """The seconds that a call there and back takes; waits while the member starts."""
        begun = time.monotonic()
        return self.call(PING).then(lambda _: time.monotonic() - begun)

    def _request(self, method: MethodRef, args: Any, kwargs: Any) -> submit.PreparedCall:
        return submit.prepare_call(
            self._endpoint, (self.name,), method, args, kwargs, self._options
        )

    if not TYPE_CHECKING:  # or type checkers would accept every attribute
        __getattr__ = no_attribute

    def __repr__(self) -> str:
        return f"RoleActor({self.name!r})"

    def __reduce__(self) -> Any:
        """Where it arrives, it is called from there."""
        role_owners.pin(self.info.role)
        return RoleActor._here, (self.info, self._options)

    @classmethod
    def _here(cls, info: ActorInfo, options: CallOptions) -> RoleActor:
        return cls(info, context.get_current().endpoint, options)
