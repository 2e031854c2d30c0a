"""The three control planes that datasets and orchestrators can ask: a job's, a standing coordinator, or none but the
process's own ledger. Each can be asked from any thread."""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import socket
import threading
import weakref
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import cache
from typing import Any, TypeVar, overload

from runtime import config
from runtime.base import futures
from runtime.base.aio import background
from runtime.base.loop_thread import LoopThread
from runtime.base.messages import decode_answer, encode
from runtime.base.version import UNSTATED, VERSION, describe_mismatch
from runtime.calls import context, peer_loop
from runtime.calls.endpoint import Endpoint
from runtime.control.client import ControlClient
from runtime.control.shard_leases.state_machine import ShardLeases
from runtime.control.state_machine import (
    CallId,
    ControlRequest,
    Message,
    Reply,
    decode_request,
    encode_request,
)
from runtime.coordinator import access
from runtime.errors import Closed, ConfigError, MisuseError, PeerLostError, RuntimeFault
from runtime.transport.address import Address
from runtime.transport.security import Security
from runtime.transport.settings import SocketSettings

logger = logging.getLogger(__name__)

T = TypeVar("T")

_GATHER_S = 600.0
_LEAVE_S = 1.0


class ControlLink:
    """`rank` of `world`: who this process is there."""

    knows_rank = True

    def __init__(self) -> None:
        self.rank, self.world_size = config.own_rank(), config.own_world_size()

    def _submit(self, machine: str, message: Message, timeout: float | None = None) -> Future[Any]:
        raise NotImplementedError

    @overload
    def submit(
        self, request: ControlRequest[T], timeout: float | None = None, *, quiet: bool = False
    ) -> Future[T]: ...
    @overload
    def submit(
        self, name: str, message: Message, /, timeout: float | None = None
    ) -> Future[Any]: ...
    def submit(self, request: Any, *rest: Any, timeout: Any = None, quiet: bool = False) -> Any:
        """Start a request and return the future of its answer. Cancelling that withdraws it."""
        if isinstance(request, str):  # TRANSITION
            return self._submit(request, rest[0], rest[1] if rest[1:] else timeout)
        message = encode_request(request) | ({"quiet": True} if quiet else {})
        plain = self._submit(request.state_machine, message, rest[0] if rest else timeout)
        typed: Future[Any] = Future()

        def finish(_: object) -> None:
            if plain.cancelled():
                typed.cancel()
            elif typed.set_running_or_notify_cancel():
                try:
                    typed.set_result(decode_answer(request, plain.result()))
                except Exception as error:  # noqa: BLE001
                    typed.set_exception(error)

        typed.add_done_callback(lambda _: plain.cancel())
        plain.add_done_callback(finish)
        return typed

    @overload
    def ask(
        self, request: ControlRequest[T], timeout: float | None = None, *, quiet: bool = False
    ) -> T: ...
    @overload
    def ask(self, name: str, message: Message, /, timeout: float | None = None) -> Any: ...
    def ask(self, *arguments: Any, **options: Any) -> Any:
        """Send a request and block until it is answered."""
        node = context.get_installed()
        if node is not None:
            peer_loop.refuse_blocking(node.loop, "this", "`await asyncio.to_thread(...)`")
        try:
            return peer_loop.wait_or_cancel(self.submit(*arguments, **options))
        except CancelledError:
            raise Closed("the link to the control plane was closed") from None

    def list_members(
        self, worker: int | str, epoch: str, by_hand: bool
    ) -> tuple[list[str], list[str]]:
        """The ids of the ranks that share a dataset with `worker`, and of those absent in `epoch`. `by_hand`: `add_worker`
        has named some."""
        if by_hand and self.world_size == 1:
            return [], []
        return [f"worker-{rank}" for rank in range(self.world_size)], []


class InProcessLink(ControlLink):
    def __init__(self) -> None:
        super().__init__()
        self._ledger, self._lock = ShardLeases(), threading.Lock()

    def _submit(self, machine: str, message: Message, timeout: float | None = None) -> Future[Any]:
        if machine != "shard_leases" or (self.world_size > 1 and message["op"] == "lease"):
            raise MisuseError(
                "several ranks share leases only in a job or at a coordinator: call runtime.init() first"
            )
        with self._lock:
            answer, future = (
                self._ledger.handle(decode_request(self._ledger, message), CallId("own.0", 0), 0.0)[
                    0
                ],
                Future[Any](),
            )
        if not isinstance(answer, Reply):
            raise MisuseError(f"another thread is still registering {message['dataset']!r}")
        future.set_result(encode(answer.value))
        return future


class JobLink(ControlLink):
    def __init__(self) -> None:
        spec = context.get_identity()
        self._role, self._drives = spec.info.role, spec.info.role not in spec.job.roles
        self.rank, self.world_size = (
            (0, 1) if self._drives else (spec.info.rank, spec.info.world_size)
        )

    def _submit(self, machine: str, message: Message, timeout: float | None = None) -> Future[Any]:
        node = context.get_current()
        return futures.submit(node.control.ask(machine, message, timeout), node.loop)

    def list_members(
        self, worker: int | str, epoch: str, by_hand: bool
    ) -> tuple[list[str], list[str]]:
        roles, role = context.get_current().directory.roles(), str(worker).rpartition("-")[0]
        if role not in roles and not self._drives:
            role = self._role
        elif role not in roles:  # the program that drives the job means the job's only role
            role, *more = [name for name in roles if name != self._role] or [self._role]
            if more:
                raise MisuseError(f"the job has several roles: name the worker, as in '{role}-0'")
        return [info.name for info in roles[role]], []


class CoordinatorLink(ControlLink):
    """Connects at the first question, beats on a thread of its own, and leaves when it is closed or collected."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self.at, self._pid, self._lock = access.parse_url(url), os.getpid(), threading.Lock()
        self.knows_rank = self.world_size > 1 or "RANK" in os.environ
        self.progress: dict[str, Any] = {}
        """Goes with each heartbeat."""
        self._connection: _Connection | None = None

    def _submit(self, machine: str, message: Message, timeout: float | None = None) -> Future[Any]:
        if os.getpid() != self._pid:
            raise MisuseError("a forked process cannot use its parent's link to the coordinator")
        with self._lock:
            if self._connection is None:
                self._connection = _Connection(self.at, self.progress)
                weakref.finalize(self, self._connection.close)
            return self._connection.aside.submit(self._connection.ask(machine, message, timeout))

    def close(self) -> None:
        """A later question connects anew, as another process would."""
        with self._lock:
            connection, self._connection = self._connection, None
        if connection is not None:
            _registered.discard(self)
            connection.close()

    def list_members(
        self, worker: int | str, epoch: str, by_hand: bool
    ) -> tuple[list[str], list[str]]:
        if not by_hand or self.ask("workers", {"op": "list"}):
            self.ask("workers", {"op": "gathered"}, _GATHER_S)
        ids, absent = self.ask("workers", {"op": "members", "epoch": epoch})
        return ids, absent


class _Connection:
    def __init__(self, at: tuple[str, int], progress: dict[str, Any]) -> None:
        self._at, self._progress, self._pid = at, progress, os.getpid()
        self._settings = config.read_config().coordinator
        self._patience = self._settings.heartbeat_timeout_ms / 1000
        self._client: ControlClient | None = None
        self._endpoint: Endpoint | None = None
        self._connecting = asyncio.Lock()
        self._silent = asyncio.Event()
        self._lacking = ""
        """What keeps us from dialling: the key file, or the coordinator's name."""
        self.aside = LoopThread(self._live(), "runtime-coordinator-link")

    def close(self) -> None:
        if os.getpid() == self._pid:
            self.aside.cancel()

    async def ask(self, machine: str, message: Message, timeout: float | None) -> Any:
        async with self._connecting:
            self._client = self._client or await self._connect()
        async with background(self._fail_if_silent(), "silence"):
            return await self._client.ask(machine, message, timeout)

    async def _fail_if_silent(self) -> None:
        await self._silent.wait()
        raise self._lost("it has stopped answering")

    async def _live(self) -> None:
        try:
            while True:
                await asyncio.sleep(self._settings.heartbeat_interval_ms / 1000)
                await self._beat()
        finally:
            if self._client is not None:
                with suppress(RuntimeFault, TimeoutError):
                    async with asyncio.timeout(_LEAVE_S):
                        await self._client.ask("workers", {"op": "leave"})
            if self._endpoint is not None:
                await self._endpoint.close()

    async def _beat(self) -> None:
        try:
            if self._client is not None:
                await self._client.ask(
                    "master",
                    {"op": "heartbeat", "steps": dict(self._progress), "quiet": True},
                    self._patience,
                )
        except RuntimeFault:  # those that wait now are told
            self._silent.set()
            self._silent = asyncio.Event()

    async def _connect(self) -> ControlClient:
        """Reach the coordinator. It, its name and its key file may come later than the workers."""
        from runtime.transport.zmq_transport import ZmqTransport

        self._lacking = ""
        with suppress(TimeoutError, PeerLostError):
            async with asyncio.timeout(self._patience):
                ip, key = await self._wait_for_address_and_key()
                if self._endpoint is not None:
                    await self._endpoint.close()
                peer = f"@{socket.gethostname()}:{self._pid}.{secrets.token_hex(4)}"
                self._endpoint = Endpoint(
                    ZmqTransport(peer, "tcp://127.0.0.1:0", SocketSettings(security=key))
                )
                await self._endpoint.start()
                there = context.PeerAddress(
                    access.PEER, str(Address("tcp", ip, self._at[1], key.public))
                )
                client = ControlClient(
                    self._endpoint, there, me=None, unreachable_timeout=self._patience
                )
                await self._greet(client)
                return client
        raise self._lost(
            f"{self._lacking or 'no answer'}. Does `peer-runtime coordinator` of version {VERSION} "
            f"run there, and is {access.get_key_path()} a copy of its key?"
        )

    async def _wait_for_address_and_key(self) -> tuple[str, Security]:
        """Wait until both are there, and say at once what is lacking."""
        while True:
            try:
                ip = await asyncio.to_thread(access.resolve_host, self._at[0])
                key = await asyncio.to_thread(access.read_key)
            except OSError as error:
                lacking = f"{error.filename or self._at[0]}: {error.strerror}"
                if lacking != self._lacking:
                    what = "a copy of the coordinator's key" if error.filename else "that name"
                    logger.warning("%s; waiting up to %g s for %s", lacking, self._patience, what)
                self._lacking = lacking
                await asyncio.sleep(0.2)
            else:
                self._lacking = ""
                return ip, key

    async def _greet(self, client: ControlClient) -> None:
        """Say hello. Raises `ConfigError` if the coordinator has another version."""
        hello = {"op": "hello", "version": VERSION, "quiet": True}
        version = await client.ask("workers", hello) or UNSTATED
        if version != VERSION:
            coordinator = f"the coordinator at {self._at[0]}:{self._at[1]}"
            raise ConfigError(describe_mismatch(coordinator, version, "this worker"))

    def _lost(self, why: str) -> PeerLostError:
        return PeerLostError(
            f"the coordinator at {self._at[0]}:{self._at[1]} was not reached for {self._patience:g} s: {why}"
        )


_shared = weakref.WeakValueDictionary[tuple[int, tuple[str, int]], CoordinatorLink]()
_registered = set[CoordinatorLink]()
"""They beat on, even if the program drops its orchestrator."""
_own = cache(InProcessLink)


def get_link(url: str | None) -> ControlLink:
    """None: to `COORDINATOR_URL`, else to the job, else to a ledger of this process."""
    if url := url or os.environ.get("COORDINATOR_URL"):
        return _shared.setdefault((os.getpid(), access.parse_url(url)), CoordinatorLink(url))
    return JobLink() if context.get_identity() else _own()


def share_link(link: CoordinatorLink) -> None:
    """From now on this process reads datasets there as the worker that has registered by this link."""
    _shared[os.getpid(), link.at] = link
    _registered.add(link)
    link.knows_rank = True
