"""The pure machine "ledger": which datasets there are, and which of their shards are leased or consumed.

It knows a shard only by its place in an epoch's order (`datasets/order.py`), and a dataset's index only as bytes. Who
is assigned what follows from the members and their `changes`, and is computed by whoever asks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from typing import Any

from runtime.control.messages import asked, operation, text, whole
from runtime.control.state_machine import CallId, Changed, Effect, Later, Message, Reply, Waitless
from runtime.errors import LeaseLost, MisuseError, join_names, suggest_name


@dataclass(slots=True)
class _Dataset:
    """The dicts are by epoch."""

    facts: str
    index: bytes
    shards: int
    version: int
    generation: int
    """Rises with each rollback and version: acks of older ones are refused."""
    epoch: int = 0
    begun: dict[int, int] = field(default_factory=dict)
    """How many shards have been handed out. Those that are not `open` are consumed."""
    open: dict[int, dict[int, list[Any]]] = field(default_factory=dict)
    """By place: [samples consumed, the process that has the lease or ""]."""
    reached: dict[int, dict[int, int]] = field(default_factory=dict)
    """In ordered mode, each rank's committed position."""


class ShardLeases(Waitless):
    """Each operation is a method. All but those on workers name a `dataset`."""

    questions = ("scanned", "describe", "changes", "unleased", "snapshot", "statistics", "reached")

    def __init__(self) -> None:
        self._datasets: dict[str, _Dataset] = {}
        self._scanning: dict[str, str] = {}
        """By dataset, the process that reads its files for all."""
        self._claims: dict[str, list[Any]] = {}
        """By dataset, the last claim of a rank that still lives: [process, rank, round, facts]."""
        self._changed: list[list[Any]] = []
        methods = (
            self._claim, self._register, self._scanned, self._describe, self._advance, self._change, self._changes,
            self._lease, self._ack, self._release, self._unleased, self._snapshot, self._restore, self._statistics,
            self._reach, self._rewind, self._reached,
        )  # fmt: skip
        self._operations: dict[str, Callable[[Message, str], Any]] = {
            m.__name__[1:]: m for m in methods
        }

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call = asked(message, call)
        answer = operation("shard_leases", self._operations, message)(message, call.client)
        if message["op"] in self.questions:
            return [answer if isinstance(answer, Later) else Reply(call, answer)]
        wakes = message["op"] in ("register", "release", "restore") or (
            message["op"] == "ack" and answer
        )
        return [Reply(call, answer), Changed("shard_leases")] if wakes else [Reply(call, answer)]

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        scans = [name for name, scanner in self._scanning.items() if scanner == peer]
        leases = [
            one
            for d in self._datasets.values()
            for some in d.open.values()
            for one in some.values()
            if one[1] == peer
        ]
        self._claims = {name: claim for name, claim in self._claims.items() if claim[0] != peer}
        for name in scans:
            del self._scanning[name]
        for lease in leases:
            lease[1] = ""
        return [Changed("shard_leases")] if scans or leases else []

    def dump(self) -> dict[str, Any]:
        return {
            "datasets": {n: asdict(d) for n, d in self._datasets.items()},
            "scanning": self._scanning,
            "claims": self._claims,
            "changed": self._changed,
        }

    def load(self, state: dict[str, Any]) -> None:
        self._datasets = {name: _Dataset(**dataset) for name, dataset in state["datasets"].items()}
        self._scanning, self._changed = state["scanning"], state["changed"]
        self._claims = state["claims"]

    def _of(self, message: Message) -> _Dataset:
        if (name := text(message, "dataset")) not in self._datasets:
            raise MisuseError(
                f"no dataset {name!r} is registered{suggest_name(name, self._datasets)}; there are: {join_names(list(self._datasets))}. "
                "Every rank may call register()"
            )
        dataset = self._datasets[name]
        if message.get("version", dataset.version) != dataset.version:
            raise MisuseError(
                f"dataset {name!r} was registered anew, with other files or options, since this reader was made"
            )
        return dataset

    # -- datasets and members -----------------------------------------------------------------

    def _claim(self, message: Message, client: str) -> str:
        """{facts}. Gives "known"; "yours": the caller is to scan and `register`; or "taken": it is to wait until `scanned`.

        One of several ranks adds {rank, round}. Ranks that run the same line have the same round, and must agree:
        a version for each would let them take slices of different orders."""
        name = text(message, "dataset")
        if "round" in message:
            mine = [client, whole(message, "rank"), message["round"], message["facts"]]
            _, rank, its_round, facts = self._claims.get(name, mine)
            if rank != mine[1] and its_round == mine[2] and facts != mine[3]:
                raise MisuseError(
                    f"ranks {rank} and {mine[1]} register dataset {name!r} with different files or options. "
                    "All must give the same, also the same seed: the dataset divides the samples among them"
                )
            self._claims[name] = mine
        if name in self._datasets and self._datasets[name].facts == message["facts"]:
            return "known"
        return "yours" if self._scanning.setdefault(name, client) == client else "taken"

    def _register(self, message: Message, client: str) -> None:
        """{facts, index, shards}; without an index the scan has failed."""
        old = self._datasets.get(name := text(message, "dataset"))
        if "index" in message and (old is None or old.facts != message["facts"]):
            version, generation = (old.version + 1, old.generation + 1) if old else (1, 0)
            self._datasets[name] = _Dataset(
                message["facts"], message["index"], whole(message, "shards"), version, generation
            )
        self._scanning.pop(name, None)

    def _scanned(self, message: Message, client: str) -> Later | None:
        scanner = self._scanning.get(name := text(message, "dataset"))
        return (
            Later("shard_leases", f"{_name(scanner)} reads the files of dataset {name!r}")
            if scanner
            else None
        )

    def _describe(self, message: Message, client: str) -> Any:
        """The index is left out if the caller `has` that of these facts."""
        if waiting := self._scanned(message, client):
            return waiting
        found = self._of(message)
        index = None if message.get("has") == found.facts else found.index
        return {
            "version": found.version,
            "epoch": found.epoch,
            "facts": found.facts,
            "index": index,
        }

    def _advance(self, message: Message, client: str) -> int:
        self._of(message).epoch += 1
        return self._of(message).epoch

    def _change(self, message: Message, client: str) -> None:
        """{worker, weight}; weight 0 removes it."""
        worker, weight = text(message, "worker"), message["weight"]
        if next((old for name, old in reversed(self._changed) if name == worker), None) != weight:
            self._changed.append([worker, weight])

    def _changes(self, message: Message, client: str) -> list[list[Any]]:
        return list(self._changed)

    def _statistics(self, message: Message, client: str) -> dict[str, int]:
        found = self._of(message)
        epoch = whole(message, "epoch", found.epoch)
        unfinished = found.open.get(epoch, {})
        leased = sum(bool(holder) for _, holder in unfinished.values())
        return {
            "version": found.version,
            "epoch": epoch,
            "leased_shards": leased,
            "acked_shards": found.begun.get(epoch, 0) - len(unfinished),
        }

    # -- leases, in dynamic mode --------------------------------------------------------------

    def _lease(self, message: Message, client: str) -> list[int] | None:
        """{epoch, generation} of the caller's last lease. Gives [epoch, place, samples consumed, generation]; None when no shard is free."""
        found, epoch = self._of(message), whole(message, "epoch")
        if message.get("generation") not in (None, found.generation):  # another has set it back
            earlier = range(min(found.begun, default=0), epoch)
            epoch = next((e for e in earlier if _has_free(found, e)), epoch)
        unfinished, begun = found.open.setdefault(epoch, {}), found.begun.get(epoch, 0)
        place = next((place for place, (_, holder) in unfinished.items() if not holder), begun)
        if place == found.shards:
            return None
        found.begun[epoch] = max(begun, place + 1)
        unfinished.setdefault(place, [0, ""])[1] = client
        return [epoch, place, unfinished[place][0], found.generation]

    def _ack(self, message: Message, client: str) -> bool:
        """{epoch, place, generation, consumed}, None for all of it. Gives whether that was the last open shard."""
        found, place = self._of(message), whole(message, "place")
        unfinished = found.open.get(whole(message, "epoch"), {})
        if message["generation"] != found.generation or unfinished.get(place, [0, ""])[1] != client:
            raise LeaseLost(
                f"dataset {message['dataset']!r} was set back since this shard was leased: it is handed out again"
            )
        if message["consumed"] is None:
            del unfinished[place]
        else:
            unfinished[place][0] = whole(message, "consumed")
        return not unfinished

    def _release(self, message: Message, client: str) -> None:
        """{epoch, place, generation}."""
        found = self._of(message)
        lease = found.open.get(whole(message, "epoch"), {}).get(whole(message, "place"))
        if lease and (lease[1], found.generation) == (client, message["generation"]):
            lease[1] = ""

    def _unleased(self, message: Message, client: str) -> Later | bool:
        """Whether a shard is free. It waits while others may still give one back, unless they might wait for the caller."""
        found, epoch = self._of(message), whole(message, "epoch")
        holders = {holder for _, holder in found.open.get(epoch, {}).values()}
        if _has_free(found, epoch):
            return True
        if not holders or client in holders:
            return False
        return Later(
            "shard_leases",
            f"the last shards of {message['dataset']!r} are leased to {join_names(sorted(map(_name, holders)), 5)}",
        )

    def _snapshot(self, message: Message, client: str) -> list[list[Any]]:
        """What is consumed: [epoch, shards begun, [[place, samples consumed] of those that are open]]."""
        found = self._of(message)
        return [
            [e, begun, [[place, lease[0]] for place, lease in found.open[e].items()]]
            for e, begun in found.begun.items()
        ]

    def _restore(self, message: Message, client: str) -> None:
        found, snapshot = self._of(message), message["snapshot"]
        found.open = {
            e: {place: [consumed, ""] for place, consumed in some} for e, _, some in snapshot
        }
        found.begun = {e: begun for e, begun, _ in snapshot}
        found.generation += 1

    # -- committed positions, in ordered mode -------------------------------------------------

    def _reach(self, message: Message, client: str) -> None:
        """{epoch, rank, world, position}."""
        found, epoch, world = self._of(message), whole(message, "epoch"), whole(message, "world")
        if len(found.reached.get(epoch, ())) != world:
            found.reached[epoch] = dict.fromkeys(range(world), self._reached(message, client))
        found.reached[epoch][whole(message, "rank")] = whole(message, "position")

    def _rewind(self, message: Message, client: str) -> None:
        self._of(message).reached = {}

    def _reached(self, message: Message, client: str) -> int:
        return min(self._of(message).reached.get(whole(message, "epoch"), {}).values(), default=0)


def _has_free(found: _Dataset, epoch: int) -> bool:
    return found.begun.get(epoch, 0) < found.shards or any(
        not holder for _, holder in found.open[epoch].values()
    )


def _name(peer: str) -> str:
    return peer.rpartition(".")[0]
