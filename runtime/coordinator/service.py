"""The standing coordinator: a control plane without a job, for workers that anybody has started."""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import Future

from runtime.base.aio import Service, signal_first_done
from runtime.base.loop_thread import LoopThread
from runtime.calls.endpoint import Endpoint
from runtime.config import Config, read_config
from runtime.control.barrier import Barrier
from runtime.control.commits.state_machine import Commits
from runtime.control.master import Master
from runtime.control.plane import ControlPlane
from runtime.control.service import ControlService
from runtime.control.shard_leases.state_machine import ShardLeases
from runtime.control.state_machine import Machine, Message
from runtime.coordinator import access
from runtime.coordinator.workers import WorkerRegistry
from runtime.errors import ConfigError
from runtime.transport.address import Address, parse
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_transport import ZmqTransport

logger = logging.getLogger(__name__)


class CoordinatorService(Service):
    """Serves while `async with` lasts, at `address` (else `[coordinator] address`; port 0: any). `.address` is its URL then.

    It has a thread of its own, so the program may block. Starting raises `ConfigError`."""

    def __init__(self, config: Config | None = None, *, address: str | None = None) -> None:
        super().__init__("coordinator")
        self._settings = (config or read_config()).coordinator
        self.address = address or self._settings.address
        self._aside: LoopThread[None] | None = None

    async def _on_start(self) -> None:
        listening = Future[None]()
        self._aside = LoopThread(self._serve(listening), "runtime-coordinator")
        await signal_first_done(listening, self._aside.future).wait()
        if not listening.done():
            self._aside.result()
        self.serve(self._watch(self._aside), "plane")

    async def _watch(self, aside: LoopThread[None]) -> None:
        await signal_first_done(aside.future).wait()
        if self.running:
            aside.result()

    async def _on_close(self) -> None:
        if self._aside is not None:
            await asyncio.to_thread(self._aside.cancel)

    async def _serve(self, listening: Future[None]) -> None:
        (host, port), settings = access.parse_url(self.address), self._settings
        try:
            ip, key = await asyncio.to_thread(
                lambda: (access.resolve_host(host), access.read_or_create_key())
            )
        except OSError as error:
            raise ConfigError(f"{error.filename or host}: {error.strerror}") from None
        machines: dict[str, Machine] = {
            "workers": WorkerRegistry(),
            "barrier": Barrier(),
            "shard_leases": ShardLeases(),
            "commits": Commits(),
        }
        master = Master(ControlPlane(machines), settings.heartbeat_timeout_ms / 1000)
        endpoint = Endpoint(
            ZmqTransport(access.PEER, str(Address("tcp", ip, port)), SocketSettings(security=key))
        )
        async with (
            endpoint,
            ControlService(
                endpoint,
                master,
                on_emit=_log,
                heartbeat_interval=settings.heartbeat_interval_ms / 1000,
            ),
        ):
            self.address = str(Address("tcp", host, parse(endpoint.address.address).port))
            listening.set_result(None)
            await asyncio.Event().wait()


def _log(event: Message) -> None:
    if event["kind"] == "member" and event["worker_id"]:
        logger.info(
            "%s is %s (%s)", event["name"], event["state"], event["cause"] or event["worker_id"]
        )
