"""Find out how this host's GPUs are used, and which of them each worker uses.

`nvidia-smi` runs only when somebody asks for a job's status, and nobody waits long for it.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future
from contextlib import suppress
from statistics import fmean

from runtime.agent.inspection.inspected import InspectedWorker
from runtime.base.concurrency import aio, threads
from runtime.plan.devices import MASK_VARIABLE, parse_mask
from runtime.processes import proctable
from runtime.processes.nvidia_smi import GpuReading, ListedGpu, read_gpus
from runtime.status.messages import HostGpuUsage, WorkerGpuUsage
from runtime.status.records import GpuStatus

logger = logging.getLogger(__name__)

_PROGRAM_TIMEOUT_S = 10.0
_WAIT_S = 0.8
"""How long after the start of a reading a status still waits for it."""
_REUSE_S = 3.0
_MAX_AGE_S = 30.0
"""While a new reading is late, the previous one is shown up to this age."""


class GpuMeter:
    """Runs at most one `nvidia-smi` at a time, and keeps its last reading."""

    def __init__(self) -> None:
        self._usage = HostGpuUsage()
        self._read_at = -math.inf
        self._reading: Future[None] | None = None
        self._reading_began_at = -math.inf

    async def measure(self, workers: Sequence[InspectedWorker]) -> HostGpuUsage:
        """Return the recent use of the GPUs. It is empty if that is not known in time."""
        is_reading = self._reading is not None and not self._reading.done()
        if not is_reading and time.monotonic() - self._read_at > _REUSE_S:
            self._reading_began_at = time.monotonic()
            with suppress(RuntimeError):  # No thread can be started.
                self._reading = threads.run_on_thread("runtime-gpus", self._read, workers)

        wait_s = self._reading_began_at + _WAIT_S - time.monotonic()
        if self._reading is not None and wait_s > 0:
            await aio.wait_at_most(wait_s, aio.signal_first_done(self._reading).wait())
        if time.monotonic() - self._read_at > _MAX_AGE_S:
            return HostGpuUsage()
        return self._usage

    def _read(self, workers: Sequence[InspectedWorker]) -> None:
        try:
            self._usage = _attribute_to_workers(read_gpus(_PROGRAM_TIMEOUT_S), workers)
            self._read_at = time.monotonic()
        except Exception:
            logger.exception("cannot read the use of the GPUs")


def _attribute_to_workers(reading: GpuReading, workers: Sequence[InspectedWorker]) -> HostGpuUsage:
    """Return the use of all GPUs, and that of each worker whose GPUs are known."""
    if not reading.gpus:
        return HostGpuUsage()
    # Use the pids of `nvidia-smi` only if all of them exist here. In a container they may be the
    # host's pids, one of which could equal a worker's by chance.
    has_our_pids = bool(reading.processes) and all(
        os.path.exists(f"/proc/{process.pid}") for process in reading.processes
    )
    usage_by_worker = {}
    for worker in workers:
        if has_our_pids:
            children = proctable.list_descendants(worker.pid)
            usage = find_usage_by_pids(reading, {worker.pid, *(child.pid for child in children)})
        else:
            usage = find_usage_by_mask(reading, worker.spec.env.get(MASK_VARIABLE, ""))
        if usage is not None:
            usage_by_worker[worker.spec.info.name] = usage
    gpus = [
        GpuStatus(gpu.number, gpu.percent, gpu.used_bytes, gpu.total_bytes) for gpu in reading.gpus
    ]
    return HostGpuUsage(gpus, usage_by_worker)


def find_usage_by_pids(reading: GpuReading, pids: Collection[int]) -> WorkerGpuUsage | None:
    """Return the GPUs that these processes use and the memory that they hold, if they use any."""
    processes = [process for process in reading.processes if process.pid in pids]
    uuids = {process.gpu_uuid for process in processes}
    sizes = [process.used_bytes for process in processes if process.used_bytes is not None]
    memory_bytes = sum(sizes) if len(sizes) == len(processes) else None
    return _summarize_gpus([gpu for gpu in reading.gpus if gpu.uuid in uuids], memory_bytes)


def find_usage_by_mask(reading: GpuReading, mask: str) -> WorkerGpuUsage | None:
    """Return the GPUs that a value of `CUDA_VISIBLE_DEVICES` names, if that is certain."""
    devices = parse_mask(mask)
    gpus = [gpu for gpu in reading.gpus if gpu.uuid.startswith(tuple(devices))]
    # Match by number only if all GPUs are of one model. CUDA numbers the fastest GPU first, so
    # otherwise its numbers may differ from those of `nvidia-smi`.
    if len({gpu.model for gpu in reading.gpus}) == 1:
        gpus += [gpu for gpu in reading.gpus if str(gpu.number) in devices]
    return _summarize_gpus(gpus, memory_bytes=None)


def _summarize_gpus(gpus: Sequence[ListedGpu], memory_bytes: int | None) -> WorkerGpuUsage | None:
    if not gpus:
        return None
    percents = [gpu.percent for gpu in gpus if gpu.percent is not None]
    percent = fmean(percents) if percents else None
    return WorkerGpuUsage(tuple(gpu.number for gpu in gpus), percent, memory_bytes)
