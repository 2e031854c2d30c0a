"""The pure machine "workers": who has registered at a standing coordinator. It stands where a job has "membership".

The first registration says the world size. When all ranks have come and gone, the next one begins a new run.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from runtime.base.version import UNSTATED, VERSION, describe_mismatch
from runtime.control.messages import asked, operation, text, whole
from runtime.control.state_machine import (
    CallId,
    Changed,
    Effect,
    Emit,
    Later,
    Message,
    Reply,
    Waitless,
)
from runtime.errors import ConfigError, MisuseError, join_names

_LARGEST_WORLD = 65_536


class WorkerRegistry(Waitless):
    """A rank is a dict of `state`, `worker_id`, `peer` and what it has said of itself.

    It is "expected" until it first registers, then "running", then "gone". When one worker comes back, the others that are gone
    become "awaited": they are probably restarted, too, so barriers wait for them again."""

    questions = ("gathered", "list")

    def __init__(self) -> None:
        self._ranks: list[dict[str, Any]] = []
        self._absent: dict[str, list[int]] = {}
        """By dataset and epoch, the ranks that were gone when the first worker asked for its shards."""
        self._out: list[Effect] = []

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call = asked(message, call)
        operations: dict[str, Callable[[], Any]] = {
            "hello": lambda: self._greet(message, call.client),
            "leave": lambda: self._lose(call.client, "left"),
            "register": lambda: self._register(message, call.client),
            "gathered": self._gathered,
            "members": lambda: self._members(text(message, "epoch")),
            "list": lambda: [{"rank": rank, **one} for rank, one in enumerate(self._ranks)],
        }
        answer = operation("workers", operations, message)()
        return [answer if isinstance(answer, Later) else Reply(call, answer), *self._effects()]

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        for rank, one in enumerate(self._ranks):
            if one.get("peer") == peer:
                self._set(rank, one | {"state": "gone", "cause": f"{one['worker_id']}: {cause}"})
        return self._effects()

    def dump(self) -> dict[str, Any]:
        return {"ranks": self._ranks, "absent": self._absent}

    def load(self, state: dict[str, Any]) -> None:
        self._ranks, self._absent = state["ranks"], state["absent"]

    def _greet(self, message: Message, peer: str) -> str:
        """Accept a process of our version, and return that version."""
        version = text(message, "version", UNSTATED)
        if version != VERSION:
            worker = "worker " + peer.removeprefix("@").rpartition(".")[0]  # its host and pid
            raise ConfigError(describe_mismatch(worker, version, "the coordinator"))
        # From now on, the master expects heartbeats of the caller, as of an agent.
        self._out.append(Emit({"kind": "agent", "peer": peer}))
        return VERSION

    def _register(self, message: Message, peer: str) -> list[int]:
        """{worker_id, world, rank, about}; the first two numbers may be None. Gives them."""
        name, states = text(message, "worker_id"), {one["state"] for one in self._ranks}
        world = whole(message, "world", len(self._ranks) or 1)
        if world > _LARGEST_WORLD or ("running" in states and world != len(self._ranks)):
            raise MisuseError(
                f"world_size={world}: the workers at this coordinator have {len(self._ranks)}, and at most {_LARGEST_WORLD} are "
                "allowed. It serves one run at a time; killed workers count until the heartbeat timeout"
            )
        anew = world != len(self._ranks) or states <= {"gone", "awaited"}
        ranks = [{"state": "expected"}] * world if anew else self._ranks
        rank = _rank_for(name, message.get("rank"), ranks)
        if anew:
            for number in range(len(self._ranks)):
                self._set(number, {"state": "removed"})
            self._ranks, self._absent = ranks, {}
        before = ranks[rank].get("peer", peer)
        for number, one in enumerate(ranks):
            if anew or (before != peer and one["state"] == "gone"):
                self._set(number, one | {"state": "expected" if anew else "awaited"})
        self._set(rank, {**message["about"], "state": "running", "worker_id": name, "peer": peer})
        if before != peer:
            self._lose(before, f"another process has registered as {name}")
        if self._gathered() is None:
            self._out.append(Changed("workers"))
        return [rank, world]

    def _gathered(self) -> Later | None:
        missing = [str(rank) for rank, one in enumerate(self._ranks) if one["state"] == "expected"]
        if missing or not self._ranks:
            return Later(
                "workers",
                f"waiting for register_worker() of rank {join_names(missing or ['0'], 8)}",
            )
        return None

    def _members(self, epoch: str) -> list[list[str]]:
        """The ids of all ranks, and of those that take no part in that epoch."""
        ids = [one.get("worker_id", f"rank {rank}") for rank, one in enumerate(self._ranks)]
        absent = self._absent.setdefault(
            epoch,
            [rank for rank, one in enumerate(self._ranks) if one["state"] in ("gone", "awaited")],
        )
        return [ids, [ids[rank] for rank in absent]]

    def _set(self, rank: int, one: dict[str, Any]) -> None:
        self._ranks[rank] = one
        told = {key: one.get(key, "") for key in ("state", "peer", "cause", "worker_id")}
        member = {"kind": "member", "name": f"rank-{rank}", "role": "workers"}
        self._out.append(Emit({**member, "gone": one["state"] == "gone", **told}))

    def _lose(self, peer: str, cause: str) -> None:
        self._out.append(Emit({"kind": "lost", "peer": peer, "cause": cause}))

    def _effects(self) -> list[Effect]:
        out, self._out = self._out, []
        return out


def _rank_for(name: str, wished: int | None, ranks: list[dict[str, Any]]) -> int:
    own = [rank for rank, one in enumerate(ranks) if one.get("worker_id") == name]
    free = own or [rank for rank, one in enumerate(ranks) if one["state"] != "running"]
    if not free or wished not in (None, *free):
        why = (
            f"that id has rank {own[0]}"
            if own
            else f"of {len(ranks)} ranks these are free: {join_names(list(map(str, free)), 8)}"
        )
        raise MisuseError(f"{name} cannot register with rank={wished}: {why}")
    return free[0] if wished is None else wished
