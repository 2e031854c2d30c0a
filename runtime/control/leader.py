"""What the master of one view does for replication: copies its entries, holds effects back, and replaces voters. Pure.

Effects wait for a *round*: a majority must confirm, after they were decided, that it has all entries and is still in this
view. That holds for answers to questions, too, so a master that was deposed answers nobody.
"""

from __future__ import annotations

import pickle
from collections import deque
from dataclasses import dataclass
from typing import Any

from runtime.control.master import Master
from runtime.control.state_machine import Effect, Emit, Message, Send

VOTER_COUNT = 3
BEATS = 12
"""So often in the election time, each voter hears from the master."""
_LONGEST_LOG = 20_000


@dataclass(slots=True)
class _Backup:
    """An agent that gets the entries: a voter, or one that is to become a voter."""

    heard: float
    count: int = -1
    """How many entries it has; -1 until it has the state of this view."""
    round: int = 0
    """The newest that it has confirmed."""
    awaited: int = 1
    """The number of the message that it must answer before it gets more; 0 for none."""


class Leader:
    """`copy`: this view, and the number of entries so far. `silent`: the last master, and since when. Times are log time."""

    def __init__(
        self,
        me: str,
        master: Master,
        copy: tuple[int, int],
        voters: list[str],
        election_s: float | None,
        silent: tuple[str, float] = ("", 0.0),
    ) -> None:
        self._me, self._plane, self._election_s = me, master.plane, election_s
        (self._view, self._dropped), self.voters = copy, voters
        self._log: list[bytes] = []
        """The entries after those `_dropped`; an empty one stands for a change of voters."""
        last, since = silent
        self._backups = {last: _Backup(since)} if last in voters and last != me else {}
        self._passed_over: set[str] = set()
        """Agents that were tried as voters and dropped: others are tried first."""
        self._untold = set(self._plane.agents) - {me}
        """Agents that may not know this master yet."""
        self._held = deque[tuple[int, list[Effect], bool]]()
        """Each round with its effects, and whether the job was over by then."""
        self._round = self._confirmed = 0
        """The newest round, and the newest that a majority has confirmed."""
        self._urgent = self._changed = 0
        """The newest round that cannot wait for a beat, and that of the last change of voters."""
        self._number = self._beats = 0
        """How many messages and beats have been sent."""
        self._beat_at = float("-inf")
        self._is_over = False
        """A majority has confirmed the job's end."""
        self._change(voters)

    @property
    def copy(self) -> tuple[int, int]:
        return self._view, self._dropped + len(self._log)

    def hold(self, effects: list[Effect], now: float, *, urgent: bool) -> list[Effect]:
        """Take what the master has decided; gives what is to be done now."""
        if effects:
            self._round += 1
            self._held.append((self._round, effects, self._plane.is_over))
            self._urgent = self._round if urgent else self._urgent
        return self._advance(now) if urgent or len(self.voters) == 1 else []

    def acknowledged(self, ack: Message, now: float) -> list[Effect]:
        self._untold.discard(ack["sender"])
        if (backup := self._backups.get(ack["sender"])) is None:
            return []
        backup.heard, backup.round = now, max(backup.round, ack["round"])
        if ack["copy"][0] == self._view:
            backup.count = max(backup.count, ack["copy"][1])
        if ack["number"] >= backup.awaited:
            backup.awaited = 0
        return self._advance(now)

    def get_deadline(self) -> float | None:
        return self._beat_at if self._backups or self._untold else None

    def beat(self, now: float) -> list[Effect]:
        """A beat carries no entries: what was lost is sent again when the beat is answered."""
        if self._election_s is None or now < self._beat_at:
            return []
        out = self._advance(now)
        self._beat_at = now + self._election_s / BEATS
        self._beats += 1
        self._untold &= self._plane.agents.keys()
        others = sorted(self._untold - self._backups.keys()) if self._beats % 4 == 1 else []
        return out + [self._send(peer, now, {}) for peer in (*self._backups, *others)]

    def _advance(self, now: float) -> list[Effect]:
        for voter in self.voters:
            if voter != self._me and voter not in self._backups:
                self._backups[voter] = _Backup(now)
        rounds = sorted(
            self._round if voter == self._me else self._backups[voter].round
            for voter in self.voters
        )
        self._confirmed = max(self._confirmed, rounds[(len(rounds) - 1) // 2])
        out: list[Effect] = []
        # Once the job's end is confirmed the voters exit, and nothing is left to disagree about.
        while self._held and (self._held[0][0] <= self._confirmed or self._is_over):
            _, effects, self._is_over = self._held.popleft()
            out += effects
        if self._confirmed >= self._changed and (voters := self._next_voters(now)) != self.voters:
            self._change(voters)
            return out + self._advance(now)
        self._plane.journal = self._log if self._backups else None
        return out + self._copy_out(now)

    def _copy_out(self, now: float) -> list[Effect]:
        count, out = self.copy[1], list[Effect]()
        for peer, backup in self._backups.items():
            if not backup.awaited and (backup.count < count or backup.round < self._urgent):
                if backup.count < self._dropped:
                    out.append(self._send(peer, now, {"state": pickle.dumps(self._plane.dump())}))
                else:
                    entries = self._log[backup.count - self._dropped :]
                    out.append(self._send(peer, now, {"entries": entries}))
                backup.awaited = self._number
        needed = min(
            (backup.count for backup in self._backups.values() if not self._is_silent(backup, now)),
            default=count,
        )
        needed = max(needed, self._dropped, count - _LONGEST_LOG)
        del self._log[: needed - self._dropped]
        # Without backups no entries are kept. The count still grows, so that no older copy seems to be whole.
        self._dropped = needed if self._backups else needed + 1
        return out

    def _send(self, peer: str, now: float, content: dict[str, Any]) -> Send:
        self._number += 1
        about = {
            "view": self._view,
            "copy": self.copy,
            "voters": self.voters,
            "round": self._round,
            "number": self._number,
        }
        return Send(peer, {"op": "append", "now": now, **about, **content})

    def _change(self, voters: list[str]) -> None:
        """They count at once. Only when they have confirmed that may the list change again."""
        # One that is removed gets no more: with the newest copy it would neither stand nor vote for another.
        for voter in set(self.voters) - set(voters):
            del self._backups[voter]
        self.voters = voters
        self._log.append(b"")
        self._round = self._urgent = self._changed = self._round + 1
        self._held.append(
            (self._round, [Emit({"kind": "voters", "view": self._view, "voters": voters})], False)
        )

    def _next_voters(self, now: float) -> list[str]:
        """One more or one fewer, so that majorities before and after overlap; a lone voter may take two."""
        agents, others = self._plane.agents, [voter for voter in self.voters if voter != self._me]
        if self._election_s is None or self._me not in agents or self._plane.is_over:
            return self.voters
        bad = [
            peer
            for peer, backup in self._backups.items()
            if peer not in agents or self._is_silent(backup, now)
        ]
        good = [voter for voter in others if voter not in bad]
        lack = max(0, VOTER_COUNT - 1 - len(good)) if len(agents) >= VOTER_COUNT else 0
        learners = self._learners(lack, bad, now)
        if len(self.voters) > (VOTER_COUNT if len(agents) >= VOTER_COUNT else 1):
            leaving = next((voter for voter in others if voter in bad), others[-1])
            return [voter for voter in self.voters if voter != leaving]
        if len(learners) < lack or any(self._backups[peer].count < 0 for peer in learners):
            return self.voters
        return [*self.voters, *learners[: 1 if others else lack]]

    def _learners(self, count: int, bad: list[str], now: float) -> list[str]:
        """So many agents get the state, to become voters: the first that answer."""
        agents = self._plane.agents
        learners = [peer for peer in self._backups if peer not in self.voters]
        kept = [peer for peer in learners if peer not in bad][:count]
        for peer in learners:
            if peer not in kept:
                del self._backups[peer]
                self._passed_over.add(peer)
        if len(kept) < count:
            free = [peer for peer in agents if peer != self._me and peer not in self._backups]
            if self._passed_over.issuperset(free):
                self._passed_over.clear()
            free.sort(key=lambda peer: (peer in self._passed_over, agents[peer].get("node", 0)))
            for peer in free[: count - len(kept)]:
                self._backups[peer], self._beat_at = _Backup(now), now
                kept.append(peer)
        return kept

    def _is_silent(self, backup: _Backup, now: float) -> bool:
        return now - backup.heard > (self._election_s or 0.0)
