"""What a process knows of its job, and its way to the control plane.

`ControlClient` joins its process to the job, hears of ended processes and of changed roles by one long poll,
tells the endpoint who is dead or lost, and is the `Directory` that calls by name go through.
The functions that users call (`barrier`, `kv`, …) stand in `control.public`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar, overload

from runtime.base.aio import Backoff, Service
from runtime.base.messages import decode_answer, encode
from runtime.calls.directory import PeerAddress
from runtime.control.messages import Command, Envelope
from runtime.control.requester import Requester
from runtime.control.state_machine import ControlRequest, Message, encode_request
from runtime.errors import Closed, MisuseError, PeerLostError, RuntimeFault
from runtime.job import ActorInfo, build_actor_infos

if TYPE_CHECKING:
    from runtime.calls.endpoint import Endpoint

logger = logging.getLogger(__name__)

T = TypeVar("T")

_FATE_S = 2.0
_LEAVE_S = 2.0


class Member(NamedTuple):
    """One actor of the job, as the control plane sees it. `id` is its name, `address` that of its newest
    process. `state`: expected, starting, running, restarting (also between its return and its exit code), exited, failed."""

    id: str
    role: str
    rank: int
    host: str
    address: str
    incarnation: int
    state: str
    metadata: dict[str, Any]
    step: int | None = None
    epoch: int | None = None


class Ask(Protocol):
    """A function that sends a request to the control plane, as `ControlClient.ask` does."""

    async def __call__(
        self, request: ControlRequest[T], timeout: float | None = None, *, quiet: bool = False
    ) -> T:
        """Send the request and return its answer."""


class ControlClient(Service):
    """One process's access to the control plane at `control`; implements `peer.context.Directory`.

    `me`: which actor this process is (None: not an actor; it then hears nothing of the others). `actors`: those of the
    job as of the news `version`. `unreachable_timeout`: seconds for which a question is repeated when the control plane cannot be
    reached.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        control: PeerAddress,
        *,
        me: ActorInfo | None,
        version: int = 0,
        actors: Sequence[ActorInfo] = (),
        unreachable_timeout: float = 3.0,
    ) -> None:
        super().__init__("control client")
        self._endpoint, self._control = endpoint, control
        self._me, self._peer, self._version = me, endpoint.peer, version
        self._roles: dict[str, list[ActorInfo]] = {}
        """Replaced as a whole: other threads read it."""
        for actor in sorted(actors, key=lambda actor: actor.rank):
            self._roles.setdefault(actor.role, []).append(actor)
        self._asker = Requester(
            self._carry, self._give_up, Random(endpoint.peer), unreachable_timeout
        )
        self._known: dict[str, PeerAddress] = {}
        self._resolving: dict[str, asyncio.Task[PeerAddress | RuntimeFault]] = {}
        self._causes: dict[str, str] = {}
        self.view = 0
        self._watching: asyncio.Task[None] | None = None

    @overload
    async def ask(
        self, request: ControlRequest[T], timeout: float | None = None, *, quiet: bool = False
    ) -> T: ...
    @overload
    async def ask(self, name: str, message: Message, /, timeout: float | None = None) -> Any: ...
    async def ask(self, request: Any, *rest: Any, timeout: Any = None, quiet: bool = False) -> Any:
        """Send a request to its state machine, and return the answer."""
        if isinstance(request, str):  # TRANSITION
            message, *rest_list = rest
            timeout = rest_list[0] if rest_list else timeout
            envelope = Envelope(request, dict(message))
            return await self._asker.ask(envelope, timeout, quiet="quiet" in message)
        envelope = Envelope(request.state_machine, encode_request(request))
        answer = await self._asker.ask(envelope, rest[0] if rest else timeout, quiet=quiet)
        return decode_answer(request, answer)

    def switch_master(self, view: int, master: PeerAddress) -> bool:
        """Ask the master of that view from now on; False if that is no news."""
        if is_news := view > self.view:
            self.view, self._control = view, master
            self._asker.resend_all()
        return is_news

    async def follow_master(self, home: PeerAddress) -> None:
        """Hear from this host's agent whenever the master has moved."""
        while True:
            try:
                view, *master = await self._endpoint.call(home, "control.master", (self.view,))
                self.switch_master(view, PeerAddress(*master))
            except RuntimeFault:
                await asyncio.sleep(1.0)

    # -- members ------------------------------------------------------------------------------

    async def join(self, address: str, metadata: Mapping[str, Any] | None = None) -> None:
        """Tell the job that this process runs and listens at `address`."""
        await self.ask(
            "membership", {"op": "join", "address": address, "metadata": dict(metadata or {})}
        )

    async def wait_until_all_returned(self) -> None:
        """Tell the job that this process's program has returned, and wait until all others have."""
        await self.ask("membership", {"op": "returned"})
        await self.ask("membership", {"op": "finished", "quiet": True})

    async def leave(self, *, final: bool = False) -> None:
        """Tell the job that this process ends. `final`: it is not started again, and may go on by itself.
        Bounded; not being heard is no error."""
        if self._watching is not None:
            self._watching.cancel()  # who has left is not answered any more
        try:
            await self.ask("membership", {"op": "leave", "final": final}, timeout=_LEAVE_S)
        except (PeerLostError, TimeoutError, Closed) as error:
            logger.info("left without being heard: %s", error)

    async def list_members(self, timeout: float | None = None) -> list[Member]:
        """Every actor of the job, in plan order."""
        steps = (await self.ask("master", {"op": "heard"}, timeout))["steps"]
        facts = await self.ask("membership", {"op": "members"}, timeout)
        fields = ("name", "role", "rank", "host", "address", "incarnation", "state", "metadata")
        return [
            Member._make([*(item[key] for key in fields), steps.get(item["name"]), None])
            for item in facts
        ]

    @property
    def address(self) -> PeerAddress:
        """Of the agent that holds the control plane."""
        return self._control

    def describe_master(self) -> Member:
        """The agent that holds the control plane."""
        name = self._control.peer.rpartition(".")[0] or self._control.peer
        return Member(
            id=name,
            role=self._control.role or "@agent",
            rank=max(0, self._control.rank),
            host=self._control.host,
            address=self._control.address,
            incarnation=self._control.incarnation,
            state="running",
            metadata={},
        )

    async def list_owned_names(self) -> list[str]:
        """What this process owns of the names of the job: its queues."""
        names: list[str] = await self.ask("directory", {"op": "names", "owner": self._peer})
        return names

    # -- Directory ----------------------------------------------------------------------------

    def roles(self) -> Mapping[str, list[ActorInfo]]:
        """Every actor by role, in rank order, as far as this process has heard."""
        return self._roles

    async def refresh(self) -> None:
        """Bring `roles` up to date."""
        self._take(await self.ask("membership", {"op": "news", "since": self._version}))

    async def resolve(self, name: str) -> PeerAddress:
        """Where an actor is; a role's name alone means its rank 0. See `Directory.resolve`."""
        name = name if name.rpartition("-")[2].isdecimal() else f"{name}-0"
        if name in self._known:
            return self._known[name]
        task = self._resolving.get(name)
        if task is None:
            # One question for all that wait; who gives up does not take it from the others.
            task = self._resolving[name] = self.spawn(self._resolve(name), f"resolve {name}")
        await asyncio.wait({task})
        if task.cancelled():
            raise Closed("this process is leaving the job")
        found = task.result()
        if isinstance(found, RuntimeFault):
            raise found
        return found

    async def _resolve(self, name: str) -> PeerAddress | RuntimeFault:
        try:
            found = await self.ask("membership", {"op": "resolve", "name": name})
        except RuntimeFault as error:
            return error
        finally:
            self._resolving.pop(name, None)
        address = PeerAddress(**found)
        if address.peer not in self._causes:
            self._known[name] = address
        return address

    async def fetch_exit_cause(self, peer: str) -> str | None:
        """Why a process died, None when nobody knows that it did. See `Directory.fate`."""
        if peer == self._control.peer or peer.startswith("@agent"):
            return None  # only the ends of actors are kept
        if peer in self._causes:
            return self._causes[peer]
        try:
            cause: str | None = await self.ask("membership", {"op": "fate", "peer": peer}, _FATE_S)
        except RuntimeFault:
            return None
        return cause

    # -- life ---------------------------------------------------------------------------------

    async def _on_start(self) -> None:
        if self._me is not None:
            self._watching = self.serve(self._watch(), "watch")

    async def _watch(self) -> None:
        """Keep up with the job, one long poll after the other."""
        backoff = Backoff(Random(self._peer), limit=5.0)
        while True:
            message = {"op": "news", "since": self._version, "wait": True, "quiet": True}
            try:
                news = await self.ask("membership", message)
            except MisuseError as error:
                # We were given up, though we live: what we know of others stays as it is.
                logger.error("this process is no part of the job any more: %s", error)
                await asyncio.Event().wait()
            except RuntimeFault as error:
                ending = isinstance(error, Closed)  # of every job: nothing for a program's log
                level = logging.DEBUG if ending else logging.INFO
                logger.log(level, "the job cannot be watched at the moment: %s", error)
                await backoff.wait()
                continue
            backoff.reset()
            self._take(news)

    def _take(self, news: Mapping[str, Any]) -> None:
        if news["version"] <= self._version:
            return
        self._version, old = news["version"], self._roles
        self._roles = {
            role: old[role]
            if hosts is None
            else build_actor_infos(role, hosts, old[role][0].spec if role in old else None)
            for role, hosts in news["roles"].items()
        }
        for peer in news["lost"]:
            if peer != self._peer:
                self._endpoint.fence(peer)
        for peer, cause in news["ended"].items():
            self._causes[peer] = cause
            name = peer.rpartition(".")[0]
            if name in self._known and self._known[name].peer == peer:
                del self._known[name]
            if peer != self._peer:
                self._endpoint.mark_dead(peer, cause)

    # -- the way to the plane -----------------------------------------------------------------

    def _carry(self, number: int, command: Command) -> asyncio.Future[Any]:
        answer: asyncio.Future[Any] = self._endpoint.call(
            self._control, "control.ask", (number, encode(command))
        )
        return answer

    def _give_up(self, number: int) -> None:
        if self._closing:
            return
        with suppress(RuntimeFault):  # it is said in the midst of a cancellation, which must go on
            self._endpoint.cast(self._control, "control.cancelled", (number,))
