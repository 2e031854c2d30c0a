"""Drive the membership as a function, with requests and answers as they travel.

Each call returns the *changes*: what the membership now wants of its agents and did not before.
"""

from __future__ import annotations

from typing import Any

import msgpack

from runtime.base.messages import decode, encode
from runtime.control.membership import messages
from runtime.control.membership.events import ActorsRestarting, MessageEvent
from runtime.control.membership.messages import PackedEnd
from runtime.control.membership.state_machine import Membership
from runtime.control.state_machine import CallId, Changed, Emit, Fail, Later, Reply, decode_request
from runtime.errors import RuntimeFault

KILLED = {"code": 0, "signal": 9, "cause": "SIGKILL"}
STOPPED = {"signal": 15, "cause": "SIGTERM", "stopped": True}
WELL = {"code": 0, "signal": 0, "cause": "exit 0"}


def role(name, count, policy="gang", most=3, driver=True, **more) -> dict[str, Any]:
    """Describe a role of `count` workers that may be restarted `most` times."""
    return {"name": name, "total": count, "policy": policy, "max": most, "driver": driver, **more}


def spread(name, policy="gang", most=3, nnodes=(2, 2), **more) -> dict[str, Any]:
    """Describe an elastic role with one rank on each host."""
    return role(
        name, nnodes[1], policy, most, kind="elastic", nnodes=list(nnodes), nproc_per_node=1, **more
    )


def as_received(value: Any) -> Any:
    """Return the plain data that another process would get for a value."""
    return msgpack.unpackb(msgpack.packb(encode(value)), strict_map_key=False)


class Rig:
    """A membership with a clock and a record of its events. `nodes` has the fields of h0, h1, …"""

    def __init__(self, *roles, nodes=None, held=False, **settings) -> None:
        self.machine = Membership("driver")
        self.now = 100.0
        self.calls = 0
        self.peers = {}
        self.emitted = []
        self.said = []
        self._desired = {}
        self._has_ended = False
        self._waiting_queries = []

        nodes = nodes or [{}] * (roles[0].get("nnodes") or [1])[-1]
        nodes = [{"name": f"h{number}", **node} for number, node in enumerate(nodes)]
        self.first = self.tell(
            op="begin", roles=roles, nodes=nodes, settings=settings, held=held, address="a"
        )
        for number in range(1, len(nodes)):
            self.first += self.tell(f"agent-{number}", op="agent", node=number, address="a")

    def tell(self, client="agent-0", **message) -> list[dict[str, Any]]:
        """Send a request, and return the changes."""
        self.calls += 1
        request = decode_request(self.machine, message)
        return self.sent(self.machine.handle(request, CallId(client, self.calls), self.now))

    def ask(self, op, **fields) -> Any:
        """Return the answer to a query, or else why it waits."""
        query = decode_request(self.machine, {"op": op, **fields})
        (effect,) = self.machine.handle(query, CallId("c", 0), self.now)
        return as_received(effect.value) if isinstance(effect, Reply) else effect.why

    def sent(self, effects) -> list[dict[str, Any]]:
        """Record the answers and events among these effects, and return the changes."""
        self.answers = []
        for effect in effects:
            match effect:
                case Reply(call, value):
                    self.answers.append(Reply(call, as_received(value)))
                case Fail():
                    self.answers.append(effect)
                case Emit(ActorsRestarting() as event):
                    self.emitted.append(as_received(event))
                case Emit(MessageEvent(text)):
                    self.said.append(text)

        # The state must survive a copy at every step.
        state = as_received(self.machine.dump())
        self.machine = Membership("driver")
        self.machine.load(state)
        self._check_wakeups(effects)

        changes = {}
        for node in range(len(state["nodes"])):
            desired = self.ask("wanted", node=node, since=-1)
            for name, role in desired["roles"].items():
                self._collect_changes(name, role, changes)
        if desired["end"] and not self._has_ended:
            self._has_ended = True
            changes["end"] = {"op": "end", **encode(decode(desired["end"], PackedEnd).unpack())}
        return list(changes.values())

    def _check_wakeups(self, effects) -> None:
        """Fail if a query that had to wait has an answer now, and nothing would wake it."""
        woken = {effect.topic for effect in effects if isinstance(effect, Changed)}
        for query, topic in self._waiting_queries:
            assert topic in woken or self._find_awaited_topic(query), f"{query} is not woken"

        queries = [messages.WaitForDrivers(), messages.WaitForEnd()]
        for actor in self.machine._job.iter_actors():
            queries += [messages.ResolveActor(actor.name), messages.GetExitCause(actor.peer)]
        topics = [(query, self._find_awaited_topic(query)) for query in queries]
        self._waiting_queries = [(query, topic) for query, topic in topics if topic]

    def _find_awaited_topic(self, query) -> str | None:
        try:
            (effect,) = self.machine.handle(query, CallId("c", 0), self.now)
        except RuntimeFault:
            return None
        return effect.topic if isinstance(effect, Later) else None

    def _collect_changes(self, name, role, changes) -> None:
        for worker in role["workers"]:
            desired = worker["want"]
            if self._desired.get(worker["peer"]) == desired:
                continue
            self._desired[worker["peer"]] = desired
            self.peers[worker["name"]] = worker["peer"]
            op = desired.replace("run", "start")
            empty = {**role, "op": op, "role": name, "names": [], "actors": {}}
            change = changes.setdefault((name, desired), empty)
            change["names"].append(worker["name"])
            change["actors"][worker["name"]] = worker["incarnation"]

    def where(self) -> str:
        """Return each worker with its host and its devices."""
        return " ".join(
            ":".join([f"{actor.name}@{actor.host}", *actor.devices])
            for actor in self.machine._job.iter_actors()
        )

    def loses(self, node) -> list[dict[str, Any]]:
        return self.sent(self.machine.handle_loss(f"agent-{node}", "host unreachable", self.now))

    def joins(self, name, **node) -> list[dict[str, Any]]:
        agent = f"agent-{len(self.machine._job.nodes)}"
        return self.tell(
            agent, op="agent", address="a", joins={"name": name, "record": {"name": name}, **node}
        )

    def adds(self, *roles, **how) -> list[dict[str, Any]]:
        return self.tell(op="add", roles=roles, program=b"", **how)

    def waits(self) -> list[dict[str, Any]]:
        """Let the time pass until the next deadline."""
        self.now = self.machine.get_deadline()
        return self.sent(self.machine.tick(self.now))

    def exits(self, name, at=None, **how) -> list[dict[str, Any]]:
        """Report an end a second from now. `at` is when it failed by itself, if that was earlier.

        The clocks of any two hosts are far apart.
        """
        self.now += 1.0
        peer = self.peers[name]
        ahead_s = -1000.0 * self.machine._job.find_actor(name).node
        report = {
            "at": (at or self.now) + ahead_s,
            "host_time": (at or self.now) + ahead_s,
            "sent": self.now + ahead_s,
            "stopped": at is None and self._desired[peer] != "run",
            "pid": 77,
        }
        return self.tell(op="exited", peer=peer, **report | how)

    def raises(
        self, name: str, kind: str = "ValueError", text: str = "bad", blames=(), **more: Any
    ) -> list[dict[str, Any]]:
        error = {"type": kind, "message": text, "traceback": "line 3"}
        if blames:
            error["blames"] = list(blames)
        return self.exits(name, code=1, signal=0, cause="exit 1", error=error, **more)


def ops(changes: list[dict[str, Any]]) -> list[str]:
    return [change["op"] for change in changes]


def end_of(changes: list[dict[str, Any]]) -> dict[str, Any]:
    assert ops(changes) == ["end"], changes
    return changes[0]
