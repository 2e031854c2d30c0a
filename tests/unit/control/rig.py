"""The machine "membership", called as a function. What it wants anew of its agents comes back as a list of changes."""

from __future__ import annotations

from typing import Any

import msgpack

from runtime.control.membership.state_machine import Membership
from runtime.control.state_machine import CallId, Emit, Fail, Reply

KILLED = {"code": 0, "signal": 9, "cause": "SIGKILL"}
STOPPED = {"signal": 15, "cause": "SIGTERM", "stopped": True}
WELL = {"code": 0, "signal": 0, "cause": "exit 0"}


def role(name, count, policy="gang", most=3, driver=True, **more) -> dict[str, Any]:
    return {"name": name, "total": count, "policy": policy, "max": most, "driver": driver, **more}


def spread(name, policy="gang", most=3, nnodes=(2, 2), **more) -> dict[str, Any]:
    """An elastic role with one rank on each host."""
    return role(
        name, nnodes[1], policy, most, kind="elastic", nnodes=list(nnodes), nproc_per_node=1, **more
    )


class Rig:
    """A machine, a clock, and what it has said. `nodes`: the fields of h0, h1, …"""

    def __init__(self, *roles, nodes=None, held=False, **settings) -> None:
        self.machine, self.now, self.calls = Membership("driver"), 100.0, 0
        self.peers, self._wanted, self._ended = {}, {}, False
        self.emitted, self.said = [], []
        nodes = nodes or [{}] * (roles[0].get("nnodes") or [1])[-1]
        nodes = [{"name": f"h{n}", **node} for n, node in enumerate(nodes)]
        self.first = self.tell(
            op="begin", roles=roles, nodes=nodes, settings=settings, held=held, address="a"
        )
        for n in range(1, len(nodes)):
            self.first += self.tell(f"agent-{n}", op="agent", node=n, address="a")

    def tell(self, client="agent-0", **message) -> list[dict[str, Any]]:
        self.calls += 1
        return self.sent(self.machine.handle(message, CallId(client, self.calls), self.now))

    def ask(self, op, **fields) -> Any:
        return self.machine.handle({"op": op, **fields}, CallId("c", 0), self.now)[0][-1]

    def sent(self, effects) -> list[dict[str, Any]]:
        self.answers = [e for e in effects if isinstance(e, Reply | Fail)]
        events = [e.event for e in effects if isinstance(e, Emit)]
        self.emitted += [event for event in events if event["kind"] == "restarting"]
        self.said += [event["text"] for event in events if event["kind"] == "message"]
        state = msgpack.unpackb(msgpack.packb(self.machine.dump()), strict_map_key=False)
        self.machine = Membership("driver")  # the state survives a copy at every step
        self.machine.load(state)
        changes = {}
        for node in range(len(state["nodes"])):
            wanted = self.ask("wanted", node=node, since=-1)
            for name, role in wanted["roles"].items():
                self._note(name, role, changes)
        if wanted["end"] and not self._ended:
            self._ended, changes["end"] = True, {"op": "end", **wanted["end"]}
        return list(changes.values())

    def _note(self, name, role, changes) -> None:
        for worker in role["workers"]:
            if self._wanted.get(worker["peer"]) != (want := worker["want"]):
                self._wanted[worker["peer"]], self.peers[worker["name"]] = want, worker["peer"]
                empty = {
                    **role,
                    "op": want.replace("run", "start"),
                    "role": name,
                    "names": [],
                    "actors": {},
                }
                change = changes.setdefault((name, want), empty)
                change["names"].append(worker["name"])
                change["actors"][worker["name"]] = worker["incarnation"]

    def where(self) -> str:
        """Each worker, its host and its devices."""
        return " ".join(
            f"{a.name}@{a.host}" + "".join(f":{d}" for d in a.devices)
            for a in self.machine._job.actors()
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
        """Until the next deadline."""
        self.now = self.machine.get_deadline()
        return self.sent(self.machine.tick(self.now))

    def exits(self, name, at=None, **how) -> list[dict[str, Any]]:
        """Report an end a second from now. `at` is when it failed by itself, if that was earlier.

        The clocks of any two hosts are far apart.
        """
        self.now += 1.0
        peer = self.peers[name]
        ahead_s = -1000.0 * self.machine._job.find(name).node
        report = {
            "at": (at or self.now) + ahead_s,
            "host_time": (at or self.now) + ahead_s,
            "sent": self.now + ahead_s,
            "stopped": at is None and self._wanted[peer] != "run",
            "pid": 77,
        }
        return self.tell(op="exited", peer=peer, **report | how)

    def raises(
        self, name: str, kind: str = "ValueError", text: str = "bad", **more: Any
    ) -> list[dict[str, Any]]:
        error = {"type": kind, "message": text, "traceback": "line 3"}
        return self.exits(name, code=1, signal=0, cause="exit 1", error=error, **more)


def ops(changes: list[dict[str, Any]]) -> list[str]:
    return [change["op"] for change in changes]


def end_of(changes: list[dict[str, Any]]) -> dict[str, Any]:
    assert ops(changes) == ["end"], changes
    return changes[0]
