"""Run a standing coordinator: a control plane without a job, for workers that anybody started."""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import Future

from runtime.base.concurrency.aio import Service, signal_first_done
from runtime.base.concurrency.loop_thread import LoopThread
from runtime.calls.endpoint import Endpoint
from runtime.config import Config, read_config
from runtime.control.barrier import Barrier
from runtime.control.commits.state_machine import Commits
from runtime.control.master import Master
from runtime.control.plane import ControlPlane
from runtime.control.service import ControlService
from runtime.control.shard_leases.state_machine import ShardLeases
from runtime.control.state_machine import Event
from runtime.coordinator import access
from runtime.coordinator.messages import WorkerChanged
from runtime.coordinator.workers import WorkerRegistry
from runtime.errors import ConfigError
from runtime.transport.address import Address, parse
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_transport import ZmqTransport

logger = logging.getLogger(__name__)


class CoordinatorService(Service):
    """A standalone coordinator, for use with `async with`.

    The coordinator listens at `address`, or else at `[coordinator] address`, and runs on its own
    thread. Port 0 picks a free port, and `.address` has the resulting URL. An unusable address or
    key file raises `ConfigError`.

    The coordinator serves one run at a time, whose first worker sets the world size. When all ranks
    have left, the next registration begins a new run. The coordinator keeps datasets, their
    progress and the latest checkpoint between runs.

    A worker leaves the coordinator by exiting or by missing the heartbeat timeout. A worker that
    has left loses its leased shards, and gets no share of future epochs. A worker that registers
    with an existing id replaces the old process, whose requests are then rejected.

    A coordinator does not commit checkpoints. Let one rank call `save(..., alone=True)`, or let all
    ranks save with `dcp_writer` or as bytes, and then call `notify_checkpoint`.
    """

    def __init__(self, config: Config | None = None, *, address: str | None = None) -> None:
        super().__init__("coordinator")
        self._settings = (config or read_config()).coordinator
        self.address = address or self._settings.address
        self._thread: LoopThread[None] | None = None

    async def _on_start(self) -> None:
        listening: Future[None] = Future()
        self._thread = LoopThread(self._serve_control_plane(listening), "runtime-coordinator")
        await signal_first_done(listening, self._thread.future).wait()
        if not listening.done():
            self._thread.result()  # This raises the error that has ended the thread.
        self.serve(self._raise_if_thread_fails(self._thread), "plane")

    async def _raise_if_thread_fails(self, thread: LoopThread[None]) -> None:
        await signal_first_done(thread.future).wait()
        if self.running:
            thread.result()

    async def _on_close(self) -> None:
        if self._thread is not None:
            await asyncio.to_thread(self._thread.cancel)

    async def _serve_control_plane(self, listening: Future[None]) -> None:
        """Serve the control plane until cancelled. Complete `listening` once workers can come."""
        host, port = access.parse_url(self.address)
        try:
            ip = await asyncio.to_thread(access.resolve_host, host)
            key = await asyncio.to_thread(access.read_or_create_key)
        except OSError as error:
            raise ConfigError(f"{error.filename or host}: {error.strerror}") from None

        plane = ControlPlane(
            {
                "workers": WorkerRegistry(),
                "barrier": Barrier(),
                "shard_leases": ShardLeases(),
                "commits": Commits(),
            }
        )
        master = Master(plane, self._settings.heartbeat_timeout_ms / 1000)
        address = Address("tcp", ip, port)
        endpoint = Endpoint(ZmqTransport(access.PEER, str(address), SocketSettings(security=key)))
        interval_s = self._settings.heartbeat_interval_ms / 1000
        service = ControlService(
            endpoint, master, on_event=_log_worker_change, heartbeat_interval=interval_s
        )
        async with endpoint, service:
            bound_port = parse(endpoint.address.address).port
            self.address = str(Address("tcp", host, bound_port))
            listening.set_result(None)
            await asyncio.Event().wait()


def _log_worker_change(event: Event) -> None:
    if isinstance(event, WorkerChanged) and event.worker_id:
        logger.info("%s is %s (%s)", event.name, event.state, event.cause or event.worker_id)
