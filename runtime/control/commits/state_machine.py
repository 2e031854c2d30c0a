"""The pure machine "commits": brings the ranks' saves of one step together, and decides whether the step counts.

    begin       a rank's state is in its agent's hands
    others?     the other steps that are being saved there: their parts are no leftovers
    offer       the ids of its blobs. With the last offer the writing is divided: equal blobs are written once
    share?      what the rank is to write
    written     that is durable. The last rank gets the manifest, writes it, and says `committed`
    outcome?    whether the step counts

Agents ask for their writers (`checkpoint/writer.py`), so a save goes on when its worker dies. It fails when a rank says
`failed`, when an agent of it is lost, and when a rank cannot come any more.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from runtime.control.messages import asked, mapping, operation, text, whole
from runtime.control.state_machine import CallId, Changed, Effect, Emit, Later, Message, Reply
from runtime.errors import join_names

BEGIN_TIMEOUT_S = 300.0
"""A save fails if some rank has not begun it so long after the first."""
EVERY_RANK_ADVICE = "every rank of the role must call save() with the same step on the same path, or one with alone=True"
_SMALLEST_EXTENT = 4 << 20
_OUTCOMES_KEPT = 4096


@dataclass(slots=True)
class _Save:
    """One step of one role. `agents` has the ranks that have begun, `unwritten` the shares that are not durable yet,
    and `extents` is by blob. `committer` is the rank that got the manifest to write."""

    path: str
    role: str
    step: int
    world: int
    until: float
    agents: dict[int, str] = field(default_factory=dict)
    offers: dict[int, dict[str, Any]] = field(default_factory=dict)
    unwritten: dict[int, list[list[Any]]] = field(default_factory=dict)
    extents: dict[str, list[list[int]]] = field(default_factory=dict)
    metadata: str = ""
    committer: int | None = None

    @property
    def missing(self) -> list[int]:
        return [rank for rank in range(self.world) if rank not in self.agents]


def divide_writes(offers: Mapping[int, Mapping[str, Any]]) -> tuple[dict[str, Any], dict[int, Any]]:
    """From each rank's [id, size] by name: each blob's extents [rank, place in its file, length], and what each rank
    writes, [id, start, length]."""
    owners = defaultdict[tuple[str, int], set[int]](set)
    for rank, blobs in offers.items():
        for blob, size in blobs.values():
            owners[blob, size].add(rank)
    load, extents = dict.fromkeys(offers, 0), defaultdict[str, Any](list)
    shares: dict[int, Any] = {rank: [] for rank in offers}
    for blob, size in sorted(owners, key=lambda key: (len(owners[key]), -key[1], key)):
        least_loaded = sorted(owners[blob, size], key=lambda rank: (load[rank], rank))
        ranks = least_loaded[: max(1, size // _SMALLEST_EXTENT)]
        for number, rank in enumerate(ranks):
            start, end = (size * n // len(ranks) for n in (number, number + 1))
            extents[blob].append([rank, load[rank], end - start])
            shares[rank].append([blob, start, end - start])
            load[rank] += end - start
    return dict(extents), shares


class Commits:
    """A save is known by the `token` of its first rank. Every message about one that is over is answered with its
    outcome: {error, discard}, where `discard` says that no manifest can name its parts."""

    questions = ("others", "share", "outcome", "settled", "latest")

    def __init__(self) -> None:
        self._open: dict[str, _Save] = {}
        self._failed: dict[str, _Save] = {}
        """Those of whose failure some rank is still to hear when it begins."""
        self._outcomes: dict[str, dict[str, Any]] = {}
        self._down: dict[str, dict[int, str]] = {}
        """By role and rank, why it has no process."""
        self._latest: dict[str, Any] | None = None
        self._out: list[Effect] = []

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        if message.get("op") == "member":
            self._member(message)
            return self._effects()
        call = asked(message, call)
        operations: dict[str, Callable[[Message], Any]] = {
            "begin": lambda _: self._begin(message, call.client, now),
            "notify": lambda _: self._notify(
                message, text(message, "name", call.client.rpartition(".")[0])
            ),
            "latest": lambda _: self._latest,
            "settled": self._settled,
            **dict.fromkeys(
                ("others", "offer", "share", "written", "committed", "failed", "outcome"),
                self._step,
            ),
        }
        answer = operation("commits", operations, message)(message)
        return [answer if isinstance(answer, Later) else Reply(call, answer), *self._effects()]

    def tick(self, now: float) -> list[Effect]:
        for token, save in list(self._open.items()):
            if save.until <= now and save.missing:
                late = join_names([str(rank) for rank in save.missing], 8)
                self._end(
                    token,
                    f"rank {late} did not save it within {BEGIN_TIMEOUT_S:g} s; {EVERY_RANK_ADVICE}",
                )
        return self._effects()

    def get_deadline(self) -> float | None:
        return min((s.until for s in self._open.values() if len(s.agents) < s.world), default=None)

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        role, _, number = peer.rpartition(".")[0].rpartition("-")
        rank = int(number) if number.isdecimal() and not role.startswith("@") else None
        if rank is not None:
            self._down.setdefault(role, {})[rank] = cause
        for token, save in list(self._open.items()):
            if save.role == role:
                self._end_if_deserted(token, save)
            elif rank is None and (
                ranks := [r for r, at in save.agents.items() if at == peer and _owes(save, r)]
            ):
                self._end(token, f"the host of rank {ranks[0]} is lost: {cause}")
        return self._effects()

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        return []

    def explain_wait(self, call: CallId) -> str | None:
        return None

    def dump(self) -> dict[str, Any]:
        saves = [
            {token: asdict(save) for token, save in some.items()}
            for some in (self._open, self._failed)
        ]
        return {
            "saves": saves,
            "outcomes": self._outcomes,
            "down": self._down,
            "latest": self._latest,
        }

    def load(self, state: dict[str, Any]) -> None:
        self._open, self._failed = (
            {token: _Save(**save) for token, save in some.items()} for some in state["saves"]
        )
        self._outcomes, self._down, self._latest = state["outcomes"], state["down"], state["latest"]

    def _begin(self, message: Message, agent: str, now: float) -> str:
        """{token, path, role, step, world, rank}. Gives the save's token."""
        new = _Save(
            text(message, "path"),
            text(message, "role"),
            whole(message, "step"),
            whole(message, "world"),
            now + BEGIN_TIMEOUT_S,
        )
        own, rank = text(message, "token"), whole(message, "rank")
        awaiting = {
            token: save
            for token, save in (self._failed | self._open).items()
            if (save.path, save.role, save.world) == (new.path, new.role, new.world)
            and rank not in save.agents
        }
        for token, save in awaiting.items():
            if save.step == new.step:
                save.agents[rank] = agent
                return token
        new.agents[rank] = agent
        self._open[own] = new
        # A rank has one save at a time, so of two different steps one cannot be completed.
        for token, save in awaiting.items():
            if token in self._open:
                steps = f"rank {min(save.agents)} saves step {save.step} and rank {rank} step {new.step}"
                self._end(token if save.step < new.step else own, f"{steps}; {EVERY_RANK_ADVICE}")
        self._end_if_deserted(own, new)
        return own

    def _step(self, message: Message) -> Any:
        token, rank = text(message, "token"), whole(message, "rank")
        if (save := self._open.get(token)) is None:
            return self._outcomes.get(
                token, {"error": "its outcome is not known any more", "discard": False}
            )
        match message["op"]:
            case "others":
                return {
                    "steps": [
                        s.step for s in self._open.values() if s.path == save.path and s is not save
                    ]
                }
            case "offer":
                save.offers[rank] = mapping(message, "blobs")
                if rank == 0:
                    save.metadata = message["metadata"]
                if len(save.offers) == save.world:
                    save.extents, save.unwritten = divide_writes(save.offers)
                    self._out.append(Changed(f"save {token}"))
                return {}
            case "share" if save.extents:
                return {"share": save.unwritten[rank]}
            case "written":
                del save.unwritten[rank]
                if save.unwritten:
                    return {}
                save.committer = rank
                return {"manifest": _manifest(save)}
            case "committed":
                self._notify(
                    {**message, "step": save.step, "metadata": save.metadata}, message["name"]
                )
                return self._end(token, "")
            case "failed":
                if _owes(save, rank):
                    return self._end(token, text(message, "error"), bool(message.get("discard")))
                return {}
        return Later(f"save {token}", f"waiting for the other ranks to save step {save.step}")

    def _settled(self, message: Message) -> Later | None:
        """Waits for the saves that need no worker any more: those of a `role` on a `path`, or all."""
        for token, save in self._open.items():
            path, role = message.get("path", save.path), message.get("role", save.role)
            if (path, role) == (save.path, save.role) and len(save.agents) == save.world:
                return Later(
                    f"save {token}", f"waiting for step {save.step} to be written to {save.path}"
                )
        return None

    def _notify(self, message: Message, worker: str) -> None:
        about = {key: message.get(key) for key in ("size", "metadata")}
        self._latest = {
            "step": whole(message, "step"),
            "path": text(message, "path"),
            "worker_id": worker,
            **about,
        }
        event = {"kind": "save", "role": worker.rpartition("-")[0]}
        self._out.append(Emit(event | {"step": message["step"], "path": message["path"]}))

    def _member(self, event: Message) -> None:
        role = event["role"]
        if event["state"] in ("starting", "removed") and role in self._down:
            self._down[role].pop(int(event["name"].rpartition("-")[2]), None)
            self._failed = {
                token: save for token, save in self._failed.items() if save.role != role
            }
            if not self._down[role]:
                del self._down[role]

    def _end_if_deserted(self, token: str, save: _Save) -> None:
        if len(save.agents) == save.world:
            return
        for rank, cause in self._down.get(save.role, {}).items():
            if rank not in save.agents:
                advice = f"; {EVERY_RANK_ADVICE}" if cause in ("left", "exit 0") else ""
                self._end(token, f"rank {rank} has ended without saving it ({cause}){advice}")
                return

    def _end(self, token: str, error: str, discard: bool = False) -> dict[str, Any]:
        if (save := self._open.pop(token, None)) is not None:
            self._outcomes[token] = {"error": error, "discard": discard or save.committer is None}
            self._out.append(Changed(f"save {token}"))
            if error:
                event = {"kind": "save", "role": save.role, "step": save.step, "error": error}
                self._out.append(Emit(event))
            if len(save.agents) < save.world:
                self._failed[token], save.offers = save, {}
            else:  # all ranks are past the earlier ones
                self._failed = {
                    t: s
                    for t, s in self._failed.items()
                    if (s.path, s.role) != (save.path, save.role)
                }
            for table in (self._outcomes, self._failed):
                if len(table) > _OUTCOMES_KEPT:
                    del table[next(iter(table))]
        return self._outcomes[token]

    def _effects(self) -> list[Effect]:
        out, self._out = self._out, []
        return out


def _owes(save: _Save, rank: int) -> bool:
    """Whether the save cannot be completed without that rank's writer."""
    return not save.extents or rank in save.unwritten or rank == save.committer


def _manifest(save: _Save) -> dict[str, Any]:
    ranks = [
        {name: blob for name, (blob, _) in save.offers[rank].items()} for rank in range(save.world)
    ]
    return {"step": save.step, "metadata": save.metadata, "ranks": ranks, "blobs": save.extents}
