"""Define `TrainingOrchestrator`: one worker's registration, barriers and checkpoint records."""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Mapping
from typing import Any

from runtime import config
from runtime.base.checks import check_int, encode_metadata
from runtime.base.logs import warn_once
from runtime.base.version import VERSION
from runtime.calls import context
from runtime.calls.identity import identify_rank
from runtime.checkpoint.latest import RecoveryInfo, make_notification, make_recovery_info
from runtime.control.barrier import ArriveAtBarrier
from runtime.control.commits.messages import GetLatestCheckpoint
from runtime.control.messages import GetHeartbeats, Heartbeat
from runtime.control.state_machine import ControlRequest
from runtime.coordinator.links import ControlLink, CoordinatorLink, JobLink, share_link
from runtime.coordinator.messages import GreetCoordinator, ListRanks, RegisteredRank, RegisterWorker
from runtime.errors import MisuseError
from runtime.worker.identity import current_worker

log = logging.getLogger(__name__)


class TrainingOrchestrator:
    """A worker's client for a standalone coordinator.

    Omitted arguments come from `WORKER_ID`, `COORDINATOR_URL`, `WORLD_SIZE` and `RANK`, and the
    rank otherwise from torch's process group. Without a URL, a `TrainingOrchestrator` uses this
    process's job, or else `[coordinator] address`. The client connects at the first call, and
    raises `PeerLostError` if the coordinator is silent for the heartbeat timeout.

    For dtruntime's `RegisterDataset` and `GetDataShard`, use `DatasetRegistry.register` and
    `get_assignment`.
    """

    def __init__(
        self,
        worker_id: str | None = None,
        coordinator_url: str | None = None,
        world_size: int | None = None,
        rank: int | None = None,
    ) -> None:
        self._link = _create_link(coordinator_url)
        self._is_registered = False

        # A rank or world size that nobody has set stays None until the coordinator decides it.
        self.rank: int | None = None
        self.world_size: int | None = None
        # If the program has formed its own process group, and passes a different `world_size`,
        # ignore the rank in that group. A run may span several such groups, each with its own rank
        # 0.
        has_other_size = world_size is not None and world_size != self._link.world_size
        is_other_world = has_other_size and identify_rank().is_own_group
        if self._link.knows_rank and not is_other_world:
            self.rank = self._link.rank
            self.world_size = self._link.world_size
        if rank is not None:
            self.rank = check_int("rank", rank, 0)
        if world_size is not None:
            self.world_size = check_int("world_size", world_size, 1)

        if worker_id is None:
            suffix = os.urandom(4).hex() if self.rank is None else self.rank
            worker_id = os.environ.get("WORKER_ID", f"worker-{suffix}")
        self.worker_id = str(worker_id)

    async def register_worker(
        self,
        ip: str = "",
        port: int = 0,
        gpu_count: int = 0,
        memory_bytes: int = 0,
        metadata: Mapping[str, Any] | None = None,
    ) -> str:
        """Take this worker's rank, or a free one, and return the worker's id.

        Registering replaces a process with the same id. The arguments of `register_worker` are
        stored, and have no other effect.
        """
        link = self._link
        if isinstance(link, CoordinatorLink):
            host = {"ip": ip, "port": port, "gpu_count": gpu_count, "memory_bytes": memory_bytes}
            about = _convert_to_plain_data({**host, "metadata": metadata})
            # Greet again, because the coordinator may have been restarted since the first time.
            await self._ask_control_plane(GreetCoordinator(VERSION))
            request = RegisterWorker(self.worker_id, self.rank, self.world_size, about)
            registration = await self._ask_control_plane(request)
            link.rank = registration.rank
            link.world_size = registration.world_size
            share_link(link)
        elif (self.rank, self.world_size) != (link.rank, link.world_size):
            warn_once(
                log,
                f"rank={self.rank}, world_size={self.world_size} have no effect in a job, where "
                f"this worker is rank {link.rank} of {link.world_size}: leave them out",
            )
        self.rank = link.rank
        self.world_size = link.world_size
        self._is_registered = True
        return self.worker_id

    async def wait_barrier(self, barrier_id: str, timeout: float | None = None) -> None:
        """Wait for all ranks. Raise `Timeout`, or `BarrierBroken` if one has left or died."""
        if not self._is_registered and isinstance(self._link, CoordinatorLink):
            raise MisuseError(f"{self.worker_id} is not registered: await register_worker() first")
        await self._ask_control_plane(ArriveAtBarrier(str(barrier_id)), timeout)

    async def heartbeat(
        self, step: int | None = None, epoch: int | None = None, state: str | None = None
    ) -> None:
        """Report this worker's progress. A background thread also sends heartbeats."""
        link = self._link
        if not isinstance(link, CoordinatorLink):
            values = {} if epoch is None else {"epoch": epoch}
            current_worker().report(step, **values)
            return
        if not self._is_registered:
            warn_once(
                log,
                f"{self.worker_id} has sent a heartbeat, but is not registered, so nobody sees it: "
                "await register_worker() first",
            )
        arguments = {"step": step, "epoch": epoch, "state": state}
        changes = {key: value for key, value in arguments.items() if value is not None}
        earlier = link.progress.get(self.worker_id, {})
        link.progress[self.worker_id] = earlier | _convert_to_plain_data(changes)
        await self._ask_control_plane(Heartbeat(dict(link.progress)))

    async def workers(self) -> list[dict[str, Any]]:
        """Return a dict for each rank: its `state`, its registration and its last `heartbeat`."""
        if not isinstance(self._link, CoordinatorLink):
            raise MisuseError("in a job, runtime.members() lists the workers")
        heartbeats = await self._ask_control_plane(GetHeartbeats())
        records = await self._ask_control_plane(ListRanks())
        return [_describe_rank(record, heartbeats.steps) for record in records]

    async def notify_checkpoint(
        self,
        step: int,
        path: str | os.PathLike[str],
        size: int | None = None,
        metadata: Mapping[str, Any] | None = None,
    ) -> None:
        """Record a checkpoint that has been written durably."""
        await self._ask_control_plane(make_notification(step, path, size, metadata, self.worker_id))

    async def latest_checkpoint(self) -> RecoveryInfo | None:
        """Return the checkpoint that was recorded last, even in an earlier run, or None."""
        return make_recovery_info(await self._ask_control_plane(GetLatestCheckpoint()))

    async def deregister(self) -> None:
        """Leave the coordinator, as the process does when it exits."""
        self._is_registered = False
        if isinstance(self._link, CoordinatorLink):
            await asyncio.to_thread(self._link.close)

    async def _ask_control_plane[T](
        self, request: ControlRequest[T], timeout: float | None = None
    ) -> T:
        return await asyncio.wrap_future(self._link.submit(request, timeout))


def _create_link(url: str | None) -> ControlLink:
    """Create a link of the orchestrator's own, so that each one is a separate worker."""
    url = url or os.environ.get("COORDINATOR_URL")
    if context.get_identity() and not url:
        return JobLink()
    return CoordinatorLink(url or config.read_config().coordinator.address)


def _convert_to_plain_data(values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a user's values as JSON does, so that the coordinator needs none of their classes."""
    plain: dict[str, Any] = json.loads(encode_metadata(values))
    return plain


def _describe_rank(record: RegisteredRank, progress: Mapping[str, Any]) -> dict[str, Any]:
    """Return a rank as `TrainingOrchestrator.workers` shows it, without the keys that are unset."""
    description = {"rank": record.rank, **record.about, "state": record.state}
    if record.worker_id is None:
        return description | {"heartbeat": {}}
    description["worker_id"] = record.worker_id
    description["peer"] = record.peer
    if record.cause is not None:
        description["cause"] = record.cause
    description["heartbeat"] = progress.get(record.worker_id, {})
    return description
