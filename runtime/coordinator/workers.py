"""Keep track of the workers that have registered at a standing coordinator.

This state machine stands where a job has its membership. A coordinator serves one *run* at a time,
whose first registration sets the world size. When all ranks have come and gone, the next
registration begins a new run.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from runtime.base.messages import decode, encode
from runtime.base.version import VERSION, describe_mismatch
from runtime.control.events import AgentJoined, ProcessLost
from runtime.control.state_machine import CallId, Changed, Effect, Emit, Later, Reply, StateMachine
from runtime.coordinator.messages import (
    EpochMembers,
    GetEpochMembers,
    GreetCoordinator,
    LeaveCoordinator,
    ListRanks,
    RegisteredRank,
    RegisterWorker,
    Registration,
    RegistryRequest,
    WaitForAllRanks,
    WorkerChanged,
)
from runtime.errors import ConfigError, MisuseError, join_names

_MAX_WORLD_SIZE = 65_536
_MAX_RANKS_IN_MESSAGE = 8
"""How many ranks a message lists before it abbreviates."""
_ABSENT_STATES = ("gone", "awaited")
"""The states of a rank whose worker has been there and is not now."""
_ALL_REGISTERED_TOPIC = "workers"


class WorkerRegistry(StateMachine):
    """The state machine that gives workers their ranks."""

    accepts = RegistryRequest

    def __init__(self) -> None:
        self._ranks: list[RegisteredRank] = []
        self._absent_ranks_by_epoch: dict[str, list[int]] = {}
        """For each epoch, the ranks that were absent when the first worker asked for its shards."""

    def handle(self, request: RegistryRequest, call: CallId, now: float) -> list[Effect]:
        """Carry out a worker's request."""
        match request:
            case GreetCoordinator():
                _check_version(request.version, call.client)
                # From now on the master expects heartbeats from the caller, as from an agent.
                return [Reply(call, VERSION), Emit(AgentJoined(call.client))]
            case RegisterWorker():
                return self._register_worker(request, call)
            case LeaveCoordinator():
                return [Reply(call, None), Emit(ProcessLost(call.client, "left"))]
            case GetEpochMembers():
                return [Reply(call, self._freeze_epoch_members(request.epoch))]
            case WaitForAllRanks():
                missing = self._list_unregistered_ranks()
                if not missing:
                    return [Reply(call, None)]
                why = f"waiting for register_worker() of rank {_format_rank_list(missing)}"
                return [Later(_ALL_REGISTERED_TOPIC, why)]
            case ListRanks():
                return [Reply(call, self._ranks)]

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """Mark the rank of a lost process as gone."""
        effects: list[Effect] = []
        for record in self._ranks:
            if record.peer == peer:
                gone = replace(record, state="gone", cause=f"{record.worker_id}: {cause}")
                effects.append(self._update_rank_record(gone))
        return effects

    def dump(self) -> dict[str, Any]:
        """Return the ranks and their absences as plain data."""
        return {"ranks": encode(self._ranks), "absent": encode(self._absent_ranks_by_epoch)}

    def load(self, state: dict[str, Any]) -> None:
        """Replace the ranks and their absences by those that `dump` has returned."""
        self._ranks = decode(state["ranks"], list[RegisteredRank])
        self._absent_ranks_by_epoch = decode(state["absent"], dict[str, list[int]])

    def _register_worker(self, request: RegisterWorker, call: CallId) -> list[Effect]:
        """Give the caller a rank, in the current run or in a new one."""
        world_size = self._choose_world_size(request.world_size)
        is_run_over = all(record.state in _ABSENT_STATES for record in self._ranks)
        is_new_run = is_run_over or world_size != len(self._ranks)
        ranks = self._ranks
        if is_new_run:
            ranks = [RegisteredRank(rank, "expected") for rank in range(world_size)]
        rank = _choose_rank(request, ranks)

        # Change the state only from here on, after all checks that can refuse the request.
        effects: list[Effect] = [Reply(call, Registration(rank, world_size))]
        previous_peer = ranks[rank].peer
        replaces_process = previous_peer not in (None, call.client)
        if is_new_run:
            effects += self._begin_run(ranks)
        elif replaces_process:
            effects += self._mark_gone_ranks_awaited()
        running = RegisteredRank(
            rank, "running", request.worker_id, call.client, about=request.about
        )
        effects.append(self._update_rank_record(running))
        if previous_peer is not None and replaces_process:
            cause = (
                f"another process has registered as {request.worker_id}; "
                "give each worker an id of its own"
            )
            effects.append(Emit(ProcessLost(previous_peer, cause)))
        if not self._list_unregistered_ranks():
            effects.append(Changed(_ALL_REGISTERED_TOPIC))
        return effects

    def _choose_world_size(self, requested: int | None) -> int:
        """Return the world size for a registration, or raise `MisuseError` if it is not allowed."""
        current = len(self._ranks)
        world_size = (current or 1) if requested is None else requested
        is_running = any(record.state == "running" for record in self._ranks)
        if world_size > _MAX_WORLD_SIZE or (is_running and world_size != current):
            raise MisuseError(
                f"world_size={world_size}: the workers at this coordinator have {current}, "
                f"and at most {_MAX_WORLD_SIZE} are allowed. It serves one run at a time; "
                "killed workers count until the heartbeat timeout"
            )
        return world_size

    def _begin_run(self, ranks: list[RegisteredRank]) -> list[Effect]:
        """Replace the ranks of the last run by new ones."""
        removals = [_make_rank_event(RegisteredRank(old.rank, "removed")) for old in self._ranks]
        self._ranks = ranks
        self._absent_ranks_by_epoch = {}
        return [*removals, *map(_make_rank_event, ranks)]

    def _mark_gone_ranks_awaited(self) -> list[Effect]:
        """Expect the ranks that are gone to come back, because one worker has."""
        gone = [record for record in self._ranks if record.state == "gone"]
        return [self._update_rank_record(replace(record, state="awaited")) for record in gone]

    def _update_rank_record(self, record: RegisteredRank) -> Emit:
        self._ranks[record.rank] = record
        return _make_rank_event(record)

    def _list_unregistered_ranks(self) -> list[int]:
        if not self._ranks:
            return [0]  # The world size is not known yet, but it is at least 1.
        return [record.rank for record in self._ranks if record.state == "expected"]

    def _freeze_epoch_members(self, epoch: str) -> EpochMembers:
        """Return the members of an epoch. Its first request decides who counts as absent."""
        ids = [
            f"rank {record.rank}" if record.worker_id is None else record.worker_id
            for record in self._ranks
        ]
        absent_now = [record.rank for record in self._ranks if record.state in _ABSENT_STATES]
        absent = self._absent_ranks_by_epoch.setdefault(epoch, absent_now)
        return EpochMembers(ids, [ids[rank] for rank in absent])


def _check_version(version: str, peer: str) -> None:
    """Raise `ConfigError` unless a worker has the coordinator's version."""
    if version != VERSION:
        host_and_pid, _, _token = peer.removeprefix("@").rpartition(".")
        raise ConfigError(describe_mismatch(f"worker {host_and_pid}", version, "the coordinator"))


def _choose_rank(request: RegisterWorker, ranks: list[RegisteredRank]) -> int:
    """Return the rank that the worker's id has had, or else a free one. Raise `MisuseError`."""
    own = [record.rank for record in ranks if record.worker_id == request.worker_id]
    allowed = own or [record.rank for record in ranks if record.state != "running"]
    if request.rank is None and allowed:
        return allowed[0]
    if request.rank is not None and request.rank in allowed:
        return request.rank
    if own:
        why = f"that id has rank {own[0]}"
    else:
        why = f"of {len(ranks)} ranks these are free: {_format_rank_list(allowed)}"
    raise MisuseError(f"{request.worker_id} cannot register with rank={request.rank}: {why}")


def _make_rank_event(record: RegisteredRank) -> Emit:
    """Return the effect that tells barriers and commits about a rank's state."""
    event = WorkerChanged(
        name=f"rank-{record.rank}",
        role="workers",
        state=record.state,
        peer=record.peer or "",
        gone=record.state == "gone",
        cause=record.cause or "",
        worker_id=record.worker_id or "",
    )
    return Emit(event)


def _format_rank_list(ranks: list[int]) -> str:
    return join_names([str(rank) for rank in ranks], _MAX_RANKS_IN_MESSAGE)
