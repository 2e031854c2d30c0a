"""Make up the flight recorders of a large job in which one rank waits for its data.

The hosts summarize and measure them with the real code. That takes a host a fifth of a second, so
all hosts without the slow rank share one result, in which only the names of the workers differ.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Mapping

from msgspec.structs import replace

from bench.scale_job import RANKS_PER_HOST, list_ranks, name_worker
from runtime.diagnosis.slowness.arrival_times import (
    ClockOffset,
    StepWaits,
    WorldSummary,
    WorldTimes,
)
from runtime.diagnosis.slowness.host_waits import HostReading
from runtime.diagnosis.worker_state import Arrivals, ProcessGroupState

STEP_S = 5.0
SLOW_RANK = 13
SLOW_SHARE = 0.2
"""The share of each step for which the slow rank waits for its data."""

_FIRST_STEP = 500
_RECORDER_SIZE = 2000
_LAYERS = 80
_LAYER_ELEMENTS = 10**8
_LAUNCHED_AHEAD = 8
"""How many collectives of a step the other ranks launch before they have to wait."""
_SLOW_NODE = SLOW_RANK // RANKS_PER_HOST
_HEALTHY_NODE = 0


class Reading:
    """What the recorders of one host hold at the end of a step."""

    def __init__(self, group: ProcessGroupState, node: int, step: int) -> None:
        self._record = HostReading()
        self._summaries = asyncio.create_task(
            asyncio.to_thread(
                self._record.summarize, _record_host(group, node, step), ClockOffset()
            )
        )
        self._waits: asyncio.Task[dict[str, list[StepWaits]]] | None = None

    async def summarize(self, node: int, clock: ClockOffset) -> dict[str, WorldSummary]:
        """Return the summary of a host, whose clock is right but is only known within an error."""
        workers = {name_worker(rank): rank for rank in list_ranks(node)}
        summaries = await self._summaries
        return {
            world: replace(summary, workers=workers, clock_error_s=clock.error_s)
            for world, summary in summaries.items()
        }

    async def measure_waits(self, times: Mapping[str, WorldTimes]) -> dict[str, list[StepWaits]]:
        if self._waits is None:
            self._waits = asyncio.create_task(asyncio.to_thread(self._record.measure_waits, times))
        return await self._waits


class FlightRecorders:
    """The recorders of all ranks of `group`."""

    def __init__(self, group: ProcessGroupState) -> None:
        self._group = group
        self._readings: dict[tuple[int, int], Reading] = {}

    def read(self, node: int) -> Reading:
        """Return the current reading of a host."""
        model_node = node if node == _SLOW_NODE else _HEALTHY_NODE
        step = _FIRST_STEP + int(asyncio.get_running_loop().time() / STEP_S)
        if (model_node, step) not in self._readings:
            self._readings[model_node, step] = Reading(self._group, model_node, step)
        return self._readings[model_node, step]


def _record_host(group: ProcessGroupState, node: int, step: int) -> dict[str, list[Arrivals]]:
    """Return the last collectives of each rank of a host, before the given step."""
    gather = ("nccl:_all_gather_base", _LAYER_ELEMENTS // len(group.members))
    reduction = ("nccl:_reduce_scatter_base", _LAYER_ELEMENTS)
    fsdp_step = [gather] * _LAYERS + [gather, reduction] * _LAYERS + [("nccl:all_reduce", 1)]
    end = step * len(fsdp_step)
    numbers = range(end - _RECORDER_SIZE, end)
    operations = tuple(fsdp_step[number % len(fsdp_step)] for number in numbers)
    workers = {}
    for rank in list_ranks(node):
        entered_at = tuple(
            (number, _compute_entry(rank, number, len(fsdp_step))) for number in numbers
        )
        own_group = dataclasses.replace(group, own_rank=rank)
        workers[name_worker(rank)] = [Arrivals(own_group, entered_at, operations)]
    return workers


def _compute_entry(rank: int, number: int, step_length: int) -> float:
    """Return the time at which a rank enters a collective."""
    step, place = divmod(number, step_length)
    share_of_step = (1 - SLOW_SHARE) * place / step_length
    if rank == SLOW_RANK or place >= _LAUNCHED_AHEAD:
        share_of_step += SLOW_SHARE
    return (step + share_of_step) * STEP_S
