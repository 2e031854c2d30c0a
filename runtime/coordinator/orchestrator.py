"""`TrainingOrchestrator`: one worker's registration, barriers and checkpoint news at a control plane."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Mapping
from typing import Any

from runtime import config
from runtime.base.checks import check_int, encode_metadata
from runtime.base.version import VERSION
from runtime.calls import context
from runtime.checkpoint.latest import RecoveryInfo, make_notification, make_recovery_info
from runtime.control.commits.messages import GetLatestCheckpoint
from runtime.control.state_machine import Message
from runtime.coordinator.links import CoordinatorLink, JobLink, share_link
from runtime.errors import MisuseError
from runtime.worker.identity import current_worker


class TrainingOrchestrator:
    """A worker at a standing coordinator. Making it connects nothing.

    What is left out comes from `WORKER_ID`, `COORDINATOR_URL`, `WORLD_SIZE` and `RANK`. Without any URL it uses the job that
    this process belongs to, else `[coordinator] address`. A coordinator that is silent for the heartbeat timeout is a
    `PeerLostError`."""

    def __init__(
        self,
        worker_id: str | None = None,
        coordinator_url: str | None = None,
        world_size: int | None = None,
        rank: int | None = None,
    ) -> None:
        url = coordinator_url or os.environ.get("COORDINATOR_URL")
        self._link = (
            JobLink()
            if context.get_identity() and not url
            else CoordinatorLink(url or config.read_config().coordinator.address)
        )
        told = self._link.knows_rank
        self.rank = (
            (self._link.rank if told else None) if rank is None else check_int("rank", rank, 0)
        )
        self.world_size = (
            (self._link.world_size if told else None)
            if world_size is None
            else check_int("world_size", world_size, 1)
        )
        default = f"worker-{os.urandom(4).hex() if self.rank is None else self.rank}"
        self.worker_id = str(
            os.environ.get("WORKER_ID", default) if worker_id is None else worker_id
        )
        self._registered = False

    async def register_worker(
        self,
        ip: str = "",
        port: int = 0,
        gpu_count: int = 0,
        memory_bytes: int = 0,
        metadata: Mapping[str, Any] | None = None,
    ) -> str:
        """Take the rank, or a free one; gives the worker's id. A process with the same id is replaced. The arguments are only recorded."""
        if isinstance(link := self._link, CoordinatorLink):
            host = {"ip": ip, "port": port, "gpu_count": gpu_count, "memory_bytes": memory_bytes}
            about = json.loads(encode_metadata({**host, "metadata": metadata}))
            who = {"worker_id": self.worker_id, "rank": self.rank, "world": self.world_size}
            # The coordinator may be a new one.
            await self._ask("workers", {"op": "hello", "version": VERSION})
            link.rank, link.world_size = await self._ask(
                "workers", {"op": "register", **who, "about": about}
            )
            share_link(link)
        self.rank, self.world_size, self._registered = link.rank, link.world_size, True
        return self.worker_id

    async def wait_barrier(self, barrier_id: str, timeout: float | None = None) -> None:
        """Wait for all ranks. Raises `Timeout`, and `BarrierBroken` when one has left or died."""
        if not self._registered and isinstance(self._link, CoordinatorLink):
            raise MisuseError(f"{self.worker_id} is not registered: await register_worker() first")
        await self._ask("barrier", {"op": "arrive", "name": str(barrier_id)}, timeout)

    async def heartbeat(
        self, step: int | None = None, epoch: int | None = None, state: str | None = None
    ) -> None:
        """Say how far this worker is. Heartbeats are sent without this call, also while the program blocks."""
        if not isinstance(link := self._link, CoordinatorLink):
            return current_worker().report(step, **({} if epoch is None else {"epoch": epoch}))
        said = {
            key: value
            for key, value in {"step": step, "epoch": epoch, "state": state}.items()
            if value is not None
        }
        link.progress[self.worker_id] = link.progress.get(self.worker_id, {}) | json.loads(
            encode_metadata(said)
        )
        await self._ask("master", {"op": "heartbeat", "steps": dict(link.progress)})

    async def workers(self) -> list[dict[str, Any]]:
        """Each rank at the coordinator: its `state`, what it has registered, and its last `heartbeat`."""
        if not isinstance(self._link, CoordinatorLink):
            raise MisuseError("in a job, runtime.members() lists the workers")
        heard = (await self._ask("master", {"op": "heard"}))["steps"]
        return [
            one | {"heartbeat": heard.get(one.get("worker_id"), {})}
            for one in await self._ask("workers", {"op": "list"})
        ]

    async def notify_checkpoint(
        self,
        step: int,
        path: str | os.PathLike[str],
        size: int | None = None,
        metadata: Mapping[str, Any] | None = None,
    ) -> None:
        """Tell of a checkpoint that is durable."""
        notification = make_notification(step, path, size, metadata, self.worker_id)
        await asyncio.wrap_future(self._link.submit(notification))

    async def latest_checkpoint(self) -> RecoveryInfo | None:
        """The one that was told last, also by an earlier run at this coordinator."""
        latest = await asyncio.wrap_future(self._link.submit(GetLatestCheckpoint()))
        return make_recovery_info(latest)

    async def deregister(self) -> None:
        """Leave the coordinator, as the end of the process does."""
        self._registered = False
        if isinstance(self._link, CoordinatorLink):
            await asyncio.to_thread(self._link.close)

    async def _ask(self, machine: str, message: Message, timeout: float | None = None) -> Any:
        return await asyncio.wrap_future(self._link.submit(machine, message, timeout))
