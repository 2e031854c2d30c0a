"""One process's composition: its connections, its calls, its access to the control plane.

A `Node` lives in one event loop: on the peer thread of a worker (`worker/node_thread.py`), or in the loop of an
async program, by `async with Node.from_env()`. While it runs it is the process's own (`peer.context`).
Nothing is decided here; the parts decide.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple, Self

from runtime.base.aio import Service, background
from runtime.base.threads import SyncRunner
from runtime.calls import context
from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.control.client import ControlClient
from runtime.errors import Closed, MisuseError, RuntimeFault
from runtime.job import ActorInfo
from runtime.transport.base import Transport

if TYPE_CHECKING:
    from runtime.plan.worker_spec import WorkerSpec

logger = logging.getLogger(__name__)

_CLOSE_S = 2.0
_LEAVE_S = 1.0
_ONE_HOST_PATIENCE_S = 3.0
_CLOSED = "the node of this process has been closed: nobody can be reached any more"


class NodeIdentity(NamedTuple):
    """Who a node is in its job.

    `control` is where the control plane listens. `actors` are all those of the job as of the news
    `version`, and `lost` are the processes that had been declared lost by then.
    """

    me: ActorInfo
    incarnation: int
    control: PeerAddress
    actors: Sequence[ActorInfo]
    version: int = 0
    home: tuple[str, str, float] | None = None
    lost: Sequence[str] = ()


class Node(Service):
    """The running connections of one process: `endpoint` for calls, `control` for the control plane.

    `start` makes calls possible, `join` makes this process known to the others: whoever calls it waits
    until then, so what is to be called is exported in between. `async with` does both.
    """

    def __init__(
        self,
        transport: Transport,
        identity: NodeIdentity,
        *,
        runner: SyncRunner | None = None,
        prepare: Callable[[], None] | None = None,
    ) -> None:
        """`runner`, `prepare`: see `Endpoint`."""
        me = identity.me
        super().__init__(f"node {me.name}", close_timeout=_CLOSE_S)
        self._transport = transport
        patience_s = identity.home[2] if identity.home else _ONE_HOST_PATIENCE_S
        self.endpoint = Endpoint(
            transport, role=me.role, rank=me.rank, runner=runner, prepare=prepare
        )
        # A master that is elected meanwhile counts the heartbeat timeout anew.
        self.endpoint.verdict_s = 3 * patience_s
        for peer in identity.lost:
            self.endpoint.fence(peer)
        self.control = ControlClient(
            self.endpoint,
            identity.control,
            me=me,
            version=identity.version,
            actors=identity.actors,
            unreachable_timeout=patience_s,
        )
        self._home = identity.home
        self.endpoint.directory = self.control
        self._joined = False
        self._context: context.Context | None = None
        self.leaves = True
        """Say goodbye to the job when closing. A process that fails does not: its agent knows why."""

    @classmethod
    def from_spec(
        cls,
        spec: WorkerSpec,
        *,
        runner: SyncRunner | None = None,
        prepare: Callable[[], None] | None = None,
    ) -> Self:
        """The node of the worker that `spec` describes, not started."""
        from runtime.transport.host import HostTransport  # the first import of zmq
        from runtime.transport.settings import plan_listening
        from runtime.transport.shared_memory import SharedMemoryPool

        agent_host = spec.agent_host or spec.info.host
        control = PeerAddress(spec.agent_peer, spec.agent_address, "@agent", 0, agent_host)
        identity = NodeIdentity(
            spec.info, spec.incarnation, control, spec.actors, spec.version, spec.home, spec.lost
        )
        local = spec.transport == "auto"
        pool = SharedMemoryPool.from_spec(spec.arena) if local else None
        address, settings = plan_listening(
            spec.address, spec.host_address, spec.security, spec.accept_from, spec.port_range
        )
        transport = HostTransport(spec.peer, address, local=local, pool=pool, settings=settings)
        node = cls(transport, identity, runner=runner, prepare=prepare)
        node.endpoint.has_user_loop = True
        return node

    @classmethod
    def from_env(cls) -> Self:
        """The node of this worker, to run in the caller's loop: `async with Node.from_env() as node`.

        Raises `MisuseError` outside of a worker, and where this worker's node runs already.
        """
        if context.get_installed() is not None:
            raise MisuseError(
                "the node of this worker runs already, on its peer thread: it is started there for "
                "function and class entries, and by the first call, barrier or kv of a script"
            )
        if context.get_unclaimed_spec() is None:
            raise MisuseError(
                "Node.from_env() works in a worker of a job: start the script with "
                "`python -m runtime.launch script.py`"
            )
        node = cls.from_spec(context.get_unclaimed_spec())
        node.endpoint.has_user_loop = False  # The program has chosen its own loop for everything.
        return node

    @property
    def joined(self) -> bool:
        """Whether the others can find this process."""
        return self._joined

    async def join(self) -> None:
        """Make this process known to the others of the job, with what it exports. Again: nothing."""
        if not self._joined:
            self._joined = True
            await self.control.join(self._transport.address)

    def join_later(self, seconds: float) -> None:
        """`join` after that time, unless it has happened by then. On the loop's thread."""

        async def join() -> None:
            await asyncio.sleep(seconds)
            try:
                await self.join()
            except Closed:
                pass  # the job is ending
            except RuntimeFault as error:
                logger.warning("%s could not join its job: %s", self._name, error)

        self.spawn(join(), "join later")

    def see_through(self, over: Callable[[], object]) -> None:
        """The program has returned. Call `over` when the others have what they want of this process, or have all returned,
        too. On the loop's thread."""
        self.spawn(self._see_through(over), "see through")

    async def _see_through(self, over: Callable[[], object]) -> None:
        returned, handed_over = self.control.wait_until_all_returned(), self._hand_over()
        try:
            async with (
                background(returned, "others") as others,
                background(handed_over, "hand over") as work,
            ):
                await asyncio.wait({others, work}, return_when=asyncio.FIRST_COMPLETED)
        except RuntimeFault as error:
            logger.warning("others may miss what %s kept for them: %s", self._name, error)
        finally:
            over()

    async def _hand_over(self) -> None:
        assert self._context is not None
        async with asyncio.TaskGroup() as group:
            for work in self._context.before_leaving:
                group.create_task(work(), name="hand over")

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        try:
            await self.join()
        except BaseException:
            await self.close()
            raise
        return self

    async def _on_start(self) -> None:
        if context.get_installed() is not None:
            raise MisuseError("this process has a running node already; one is enough")
        await self.endpoint.start()
        self.serve(self.endpoint.wait(), "endpoint")
        await self.control.start()
        if self._home is not None:
            self.control.serve(self.control.follow_master(PeerAddress(*self._home[:2])), "master")
        self.serve(self.control.wait(), "control client")
        loop = asyncio.get_running_loop()
        self._context = context.Context(loop, self.endpoint, self.control, self.control)
        context.install(self._context)

    async def _on_close(self) -> None:
        if self._context is not None and context.get_installed() is self._context:
            context.install(None)
            context.start_on_first_use(None, _CLOSED)
            context.set_unclaimed_spec(None)
        if self._joined and self.leaves:
            try:
                async with asyncio.timeout(_LEAVE_S):
                    await self.control.leave()
            except TimeoutError:
                logger.info("left without being heard")
        await self.control.close()
        await self.endpoint.close()
