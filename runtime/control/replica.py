"""One agent's part in replicating the control plane, after Viewstamped Replication (Liskov and Cowling, 2012). Pure.

Each *view* has one master at most, chosen by a majority of the *voters*. It sends them its whole state, then each entry
(`leader.py`), and nothing that it decides takes effect before a majority has it. Two majorities share a voter; that one
votes for nobody whose copy is older than its own, and takes nothing from an older view afterwards. So the next master has
all that took effect. An agent never returns under its old name, so nothing is stored, and no log is repaired.

Unlike in the paper, a voter asks for the view instead of getting it by turns, and first asks whether it would get it: a
voter that was cut off then deposes nobody.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from runtime.control.leader import BEATS, Leader
from runtime.control.master import Master
from runtime.control.state_machine import CallId, Effect, Emit, Message, Send

ELECTION_S = 3.0
_DOUBT = 2 / 3
"""Of the election time: a voter that has heard the master since then votes for nobody else."""


class Replica:
    """A machine around a `Master`. Messages of other replicas come without a call, with their `sender`; commands are
    dropped unless this is the master, since clients repeat theirs to the next one.

    `election_s`: the silence after which voters elect; None: there are no others. It emits master{view, peer} when it hears of one."""

    def __init__(self, me: str, master: Master, election_s: float | None, *, first: bool) -> None:
        self.me, self.master, self._election_s = me, master, election_s or 0.0
        self.view = 0
        self._voted = 0
        """The newest view for which this agent has given its vote."""
        self._known = 0, ""
        """The view and the name of the newest master that is known."""
        self._copy = -1, 0
        """The view from which the plane here is, and its number of entries."""
        self._voters: list[str] = []
        self._heard = 0.0
        """When the master was last heard."""
        self._ask_at = 0.0
        """When this agent will ask for the next view."""
        self._ahead = 0.0
        """Log time minus this agent's clock."""
        self._ballot: tuple[int, bool] | None = None
        """The view that this agent asks for, and whether only on trial."""
        self._votes: set[str] = set()
        self.leader = Leader(me, master, (0, 0), [me], election_s) if first else None

    @property
    def voters(self) -> list[str]:
        """As far as this agent knows."""
        return self.leader.voters if self.leader else self._voters

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        if call is not None:  # a heartbeat's answer can wait for the next round
            return self._decide(
                lambda at: self.master.handle(message, call, at),
                now,
                urgent=not is_heartbeat(message),
            )
        if message["view"] > self.view and not message.get("trial"):
            self._enter(message["view"], now)
        take = {"append": self._append, "ack": self._ack, "elect": self._elect, "vote": self._vote}
        return take[message["op"]](message, now)

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        return self._decide(lambda at: self.master.cancel(call, at), now)

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        return self._decide(lambda at: self.master.handle_loss(peer, cause, at), now)

    def tick(self, now: float) -> list[Effect]:
        if not self.leader:
            return self._campaign(self.view + 1, now, trial=True)
        due = self.master.get_deadline()
        is_due = due is not None and due <= now + self._ahead
        decided = self._decide(self.master.tick, now) if is_due else []
        return decided + self.leader.beat(now + self._ahead)

    def get_deadline(self) -> float | None:
        if not self.leader:
            return self._ask_at if self.me in self._voters else None
        due = (self.master.get_deadline(), self.leader.get_deadline())
        # A little later, so that it is past in log time, however that is rounded.
        return min((at - self._ahead + 1e-6 for at in due if at is not None), default=None)

    def _decide(
        self, work: Callable[[float], list[Effect]], now: float, *, urgent: bool = True
    ) -> list[Effect]:
        if not self.leader:
            return []
        at = now + self._ahead
        return self.leader.hold(work(at), at, urgent=urgent)

    def _enter(self, view: int, now: float) -> None:
        if self.leader:
            self._copy, self._voters = self.leader.copy, self.leader.voters
        self.view, self._ballot = view, None
        self.leader = self.master.plane.journal = None
        self._wait(now, self._election_s / 3)

    def _wait(self, now: float, seconds: float) -> None:
        """Voters ask one after the other, so the first host is preferred."""
        line = [voter for voter in self._voters if voter != self._known[1] or voter == self.me]
        place = line.index(self.me) if self.me in line else 0
        self._ask_at = now + seconds + place * 2 * self._election_s / BEATS

    def _append(self, message: Message, now: float) -> list[Effect]:
        """{copy, voters, now}, and what leads there: the `state`, the last `entries`, or nothing."""
        out = self._hear_of(message["view"], message["sender"])
        if message["view"] == self.view:
            (view, count), entries = message["copy"], message.get("entries", ())
            leaves_no_gap = "state" in message or (view, count - len(entries)) <= self._copy
            if (view, count) > self._copy and leaves_no_gap:
                if "state" in message:
                    self.master.plane.load(pickle.loads(message["state"]))
                for entry in filter(None, entries[self._copy[1] - count :]):
                    self.master.plane.apply(pickle.loads(entry))
                self._copy, self._voters = (view, count), list(message["voters"])
            self._heard, self._ahead, self._ballot = now, message["now"] - now, None
            self._wait(now, self._election_s)
        ack = {
            "op": "ack",
            "view": self.view,
            "of": message["view"],
            "copy": self._copy,
            "number": message["number"],
        }
        has_it = message["view"] == self.view and self._copy >= tuple(message["copy"])
        return [*out, Send(message["sender"], ack | {"round": message["round"] if has_it else 0})]

    def _ack(self, message: Message, now: float) -> list[Effect]:
        """The answer to the append `number` of the view `of`: the sender's `copy`, and the `round` that it confirms."""
        if not self.leader or message["of"] != self.view:
            return []
        return self.leader.acknowledged(message, now + self._ahead)

    def _hear_of(self, view: int, peer: str) -> list[Effect]:
        if (view, peer) <= self._known:
            return []
        self._known = view, peer
        return [Emit({"kind": "master", "view": view, "peer": peer})]

    def _campaign(self, view: int, now: float, *, trial: bool) -> list[Effect]:
        self._ballot, self._votes = (view, trial), set()
        self._wait(now, self._election_s / 3)
        request: dict[str, Any] = {"op": "elect", "view": view, "trial": trial, "copy": self._copy}
        return [
            *(Send(voter, request) for voter in self._voters if voter != self.me),
            *self._count(self.me, now),
        ]

    def _elect(self, message: Message, now: float) -> list[Effect]:
        view, trial = message["view"], message["trial"]
        if view < (self.view + 1 if trial else self.view):  # it is to hear of the newer view
            refusal = {"op": "vote", "view": self.view, "trial": False, "yes": False}
            return [Send(message["sender"], refusal)]
        if self.leader or tuple(message["copy"]) < self._copy:
            return []
        if trial and now < self._heard + _DOUBT * self._election_s:
            return []
        if not trial:
            if self._voted >= view:
                return []
            self._voted = view
        return [Send(message["sender"], {"op": "vote", "view": view, "trial": trial, "yes": True})]

    def _vote(self, message: Message, now: float) -> list[Effect]:
        counts = message["yes"] and self._ballot == (message["view"], message["trial"])
        return self._count(message["sender"], now) if counts else []

    def _count(self, voter: str, now: float) -> list[Effect]:
        assert self._ballot is not None
        self._votes.add(voter)
        if 2 * len(self._votes.intersection(self._voters)) <= len(self._voters):
            return []
        (view, trial), self._ballot = self._ballot, None
        if trial:
            self.view = self._voted = view
            return self._campaign(view, now, trial=False)
        return self._take_over(view, now)

    def _take_over(self, view: int, now: float) -> list[Effect]:
        # Log time leaves out the silence, in which nobody could renew a key or a lease.
        self._ahead -= min(now - self._heard, self._election_s)
        at, last = now + self._ahead, self._known[1]
        since = at - _DOUBT * self._election_s
        self.master.take_over({last: since} if last != self.me else {}, at)
        self.leader = Leader(
            self.me,
            self.master,
            (view, self._copy[1]),
            self._voters,
            self._election_s,
            (last, since),
        )
        return self._hear_of(view, self.me) + self.leader.beat(at)


def is_heartbeat(command: Message) -> bool:
    return command.get("machine") == "master" and command["message"].get("op") == "heartbeat"
