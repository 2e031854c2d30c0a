"""The way of our calls to one actor, or to one process: what is on it, and what waits to go.

A call waits while the actor is not found, while too much is on its way to it, and behind a broadcast: a plain `load_weights`
has ended before an async `generate` of the same caller begins. It also waits until its GPU tensors have been copied, and later calls wait
behind it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

from runtime.calls.directory import PeerAddress
from runtime.calls.locator import Locator
from runtime.calls.method import RESERVED_PREFIX
from runtime.calls.outgoing import OutgoingCall
from runtime.errors import MisuseError, RuntimeFault
from runtime.transport.base import Link, TrafficClass
from runtime.wire import messages

logger = logging.getLogger(__name__)

Target = str | PeerAddress
"""Whom to call: the name of an actor, or one start of a process."""

Connect = Callable[[PeerAddress, TrafficClass], Link]
Spawn = Callable[[Coroutine[Any, Any, None], str], "asyncio.Task[None]"]

SEND_WINDOW_BYTES = 16 * 1024**2
"""No call leaves while so much is on the way to its actor.

The size of the call itself plays no part. Small calls count until they are answered, and their
handlers may wait for a large one, as `generate` does for weights.
"""


class Route:
    """Decides when a call may leave. Everything is called on the loop's thread, except `full`. `transmit` sends a call by a link
    (see `Caller._transmit`)."""

    def __init__(
        self,
        name: str,
        transmit: Callable[[OutgoingCall, Link], None],
        address: PeerAddress | None = None,
    ) -> None:
        """`address`: where `name` is, if it is one process and no actor."""
        self.name = name
        self.address = address
        self.fixed = address is not None
        self.link: Link | None = None
        self.task: asyncio.Task[None] | None = None
        """Finds the actor, or out what became of it."""
        self.on_way = self.waiting = 0
        """Bytes that were sent and not begun, and bytes that wait here."""
        self.losses_told = 0
        """How many of the fence's lost processes were named on `link`."""
        self._transmit = transmit
        self._limit: float = SEND_WINDOW_BYTES
        self._queue: dict[OutgoingCall, None] = {}
        self._broadcasts: dict[OutgoingCall, None] = {}
        """Those that are not answered."""
        self._later: dict[OutgoingCall, None] = {}
        """What was called after them."""
        self._staging: dict[OutgoingCall, None] = {}
        """The first call whose GPU tensors are not copied yet, and all that were made after it."""
        self._gates: list[Callable[[], None]] = []

    def __str__(self) -> str:
        return f"{self.on_way} bytes are under way and {self.waiting} wait"

    def open(self, link: Link, *, limited: bool) -> None:
        """Send by `link` from now on."""
        self.link = link
        self.losses_told = 0
        self._limit = SEND_WINDOW_BYTES if limited else float("inf")
        self._pump()
        # A handler's calls do not wait for room, or its later ones would overtake these.
        for call in list(self._queue):
            if call.options.parent is not None and self.link is link and call in self._queue:
                self.withdraw(call)
                self._leave(call, link)

    def close(self) -> None:
        """The link has ended."""
        self.link, self.on_way = None, 0

    # -- sending --------------------------------------------------------------------------------

    def send(self, call: OutgoingCall) -> None:
        """`call` leaves now or when it may."""
        if self._staging or call.staging is not None:
            self._staging[call] = None
            self.waiting += call.size
        else:
            self._send(call)

    def send_staged(self) -> None:
        """Send the calls that no longer wait for a GPU, in order."""
        while self._staging:
            call = next(iter(self._staging))
            if call.staging is not None and not call.staging.done():
                return
            self.withdraw(call)
            self._send(call)

    def _send(self, call: OutgoingCall) -> None:
        overdraws = call.options.parent is not None
        if self._is_behind(call):
            self._later[call] = None
            self.waiting += call.size
            return
        if call.options.first:
            self._broadcasts[call] = None
        if self.link and (overdraws or (not self._queue and self._has_room())):
            self._leave(call, self.link)
        else:
            self._queue[call] = None
            self.waiting += call.size

    def hold(self, broadcast: OutgoingCall) -> None:
        """`broadcast` goes another way; what comes after it waits here until it is over."""
        self._broadcasts[broadcast] = None

    def is_clear(self) -> bool:
        """Tell whether all calls have left, and all broadcasts are answered."""
        return not self.waiting and not self._broadcasts

    def _is_behind(self, call: OutgoingCall) -> bool:
        """Does it come after a broadcast? Not what queues and the like ask: a handler may wait for it."""
        if not self._broadcasts or call.method.startswith(RESERVED_PREFIX):
            return False
        within = call.options.parent
        return within is None or any(b.options.parent is within for b in self._broadcasts)

    def _has_room(self) -> bool:
        return self.on_way < self._limit

    def _leave(self, call: OutgoingCall, link: Link) -> None:
        call.counts = True
        self.on_way += call.size
        self._transmit(call, link)

    def _pump(self) -> None:
        """Send what waits, as far as there is room."""
        while self._queue and self.link is not None:
            if not self._has_room():
                return
            call = next(iter(self._queue))
            self.withdraw(call)
            self._leave(call, self.link)
        if self._gates and self.on_way * 2 <= self._limit:
            self._open_gates()  # not at each answer: who is woken is to get something done

    def over(self, call: OutgoingCall, again: OutgoingCall | None = None) -> None:
        """`call` is answered, has failed, or was given up: if it was a broadcast, what waits for that may leave, but first
        the call that takes its place."""
        if call in self._broadcasts:
            del self._broadcasts[call]
            later, self._later = self._later, {}
            if again is not None and again in self._staging:
                # The broadcast is sent again but still waits for the GPU, so the calls that it has
                # held back now wait in that queue, behind it. They stay counted as waiting.
                self._staging = {again: None, **later, **self._staging}
                self.send_staged()
                return
            if again in later:
                later = {again: None, **later}
            for held in later:
                self.waiting -= held.size
                self._send(held)

    def release(self, call: OutgoingCall) -> None:
        """`call` takes up no room any more: it has begun, ended, or was never sent."""
        if call.counts:
            call.counts = False
            self.on_way -= call.size
        if self._queue or self._gates:
            self._pump()
        if self._staging:
            self.send_staged()

    # -- what waits -----------------------------------------------------------------------------

    def withdraw(self, call: OutgoingCall) -> None:
        """Do not send `call`, if it waits here."""
        for calls in (self._queue, self._later, self._staging):
            if call in calls:
                del calls[call]
                self.waiting -= call.size

    def withdraw_all(self) -> list[OutgoingCall]:
        """Everything that waits here, in order."""
        calls = self._list_waiting()
        self._queue = {}
        self._later = {}
        self._staging = {}
        self.waiting = 0
        self._open_gates()
        return calls

    def _list_waiting(self) -> list[OutgoingCall]:
        return [*self._queue, *self._later, *self._staging]

    def put_back(self, calls: Iterable[OutgoingCall]) -> None:
        """These have been on their way to a process that is dead: they are the next to leave."""
        again = dict.fromkeys(calls)
        self.waiting += sum(call.size for call in again)
        self._queue = {**again, **self._queue}

    def why(self, call: OutgoingCall) -> str:
        """What `call`, which waits here, waits for."""
        if call in self._staging:
            return "its tensors, or those of an earlier call, wait for work on this process's GPU"
        if call in self._later:
            return f"{self.name} has not answered the broadcast before it"
        if self.link is None:
            return f"{self.name} is starting, restarting or not known yet"
        return f"{self.name} is behind with what it was sent before"

    def casts(self) -> list[OutgoingCall]:
        """Of what waits here, what nobody waits for."""
        return [call for call in self._list_waiting() if call.options.how == messages.CAST]

    # -- room -----------------------------------------------------------------------------------

    def full(self) -> bool:
        """Tell whether another call would have to wait for room. Any thread may ask."""
        before = self.on_way + self.waiting
        if self._staging:  # it is not the callee that these wait for
            before -= sum(call.size for call in self._staging.copy())
        return before >= self._limit

    def when_room(self, tell: Callable[[], None]) -> None:
        """Call `tell` when there may be room."""
        self._gates.append(tell)

    def _open_gates(self) -> None:
        gates, self._gates = self._gates, []
        for tell in gates:
            tell()


class Routes:
    """The ways to all whom this process calls: finds actors, makes links. `transmit` sends a call, `fail` tells that one
    cannot be made. On the loop's thread, except `full`."""

    def __init__(
        self,
        connect: Connect,
        finder: Locator,
        spawn: Spawn,
        transmit: Callable[[OutgoingCall, Link], None],
        fail: Callable[[OutgoingCall, Exception], None],
        *,
        control_only: bool,
    ) -> None:
        self._connect, self._finder, self._spawn = connect, finder, spawn
        self._transmit, self._fail = transmit, fail
        self._control_only = control_only
        self._loop = asyncio.get_running_loop()
        self._routes: dict[str, Route] = {}

    def all(self) -> list[Route]:
        """Every one."""
        return list(self._routes.values())

    def to(self, target: Target) -> Route:
        """The way to `target`. Raises `MisuseError`."""
        name = target.peer if isinstance(target, PeerAddress) else target
        route = self._routes.get(name)
        if route is None:
            if isinstance(target, PeerAddress):
                route = Route(target.peer.rpartition(".")[0] or name, self._transmit, target)
            elif self._finder.directory is None:
                raise MisuseError(
                    f"{target!r} is a name, and this endpoint has no directory to look it up in; "
                    "call a PeerAddress"
                )
            else:
                route = Route(target, self._transmit)
            self._routes[name] = route
        return route

    def reach(self, route: Route) -> None:
        """See that there is a link, or somebody looks for one."""
        if route.link is None and route.task is None:
            if route.fixed:
                self._open(route)
            else:
                route.task = self._spawn(self._find(route), f"find {route.name}")

    async def _find(self, route: Route) -> None:
        error: RuntimeFault | None = None
        try:
            route.address = await self._finder.living(route.name)
        except RuntimeFault as fault:
            error = fault
        except Exception as failure:
            # A fault of the directory: its calls must end all the same, and no others.
            logger.exception("looking up %s failed", route.name)
            error = RuntimeFault(f"cannot look up {route.name!r}: {failure!r}")
        route.task = None
        if error is None:
            self._open(route)
        else:
            self._fail_waiting(route, error)

    def _open(self, route: Route) -> None:
        """Its process is known: connect, and send what waits."""
        address = route.address
        assert address is not None
        control = self._control_only or address.peer.startswith("@")
        try:
            link = self._connect(address, TrafficClass.CONTROL if control else TrafficClass.RPC)
        except RuntimeFault as error:
            self._loop.call_soon(self._fail_waiting, route, error)  # who calls waits there by then
        else:
            route.open(link, limited=not control)

    def forget(self, route: Route) -> None:
        """The process that it led to is called no more."""
        assert route.address is not None
        self._routes.pop(route.address.peer, None)

    def _fail_waiting(self, route: Route, error: Exception) -> None:
        for call in route.withdraw_all():
            self._fail(call, error)

    def full(self, names: Sequence[str]) -> list[str]:
        """Return those of these actors that have no room for a call. Any thread may ask."""
        return [n for n in names if (route := self._routes.get(n)) and route.full()]

    def when_room(self, names: Sequence[str], tell: Callable[[], None]) -> None:
        """Call `tell` when the first that is full may not be so any more; at once if none is."""
        full = self.full(names)
        if full:
            self._routes[full[0]].when_room(tell)
        else:
            tell()

    def unsent(self) -> int:
        """Bytes that were sent and have not left yet."""
        links = {route.link for route in self.all() if route.link is not None}
        return sum(r.waiting for r in self.all()) + sum(link.count_queued_bytes() for link in links)
