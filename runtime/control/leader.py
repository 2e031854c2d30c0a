"""Do the master's part of replication: copy log entries, hold effects back, and replace voters.

The effects of each decision wait for a *round*. A round is confirmed when a majority has said,
after the decision, that it has all entries and is still in this view. That also holds for the
answers to queries, so a master that was deposed answers nobody. The code is pure, and all times
are log time.

A voter that is silent for 3 s is replaced by another host. With two hosts left there can be no
majority, so the master decides alone, and its loss ends the job. A new master sends the whole state
to the voters while callers wait, so `kv` should hold less than the network carries in a second.
Inside torchrun, srun or mpirun, the master does not move.

In a job with a witness, the witness and the first host are the *anchors*: the hosts that the user
expects to stay. They vote whenever they answer, so that together they need no other host.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from runtime.control.events import VotersChanged
from runtime.control.master import Master
from runtime.control.quorum import VOTER_COUNT
from runtime.control.replica_messages import Append, AppendAck, LogPosition
from runtime.control.state_machine import Effect, Emit, Send

HEARTBEATS_PER_ELECTION_TIMEOUT = 12
"""How many heartbeats the master sends to each backup within the election time."""
_HEARTBEATS_PER_MASTER_ANNOUNCEMENT = 4
"""Every n-th heartbeat also goes to the agents that may not know this master yet. This is n."""
_MAX_LOG_LENGTH = 20_000
"""How many log entries a backup may lag behind before it is sent a snapshot instead."""


class _Backup(msgspec.Struct):
    """An agent that gets the log entries: a voter, or a *learner* that is to become one."""

    last_contact_at: float
    log_length: int = -1
    """How many log entries the backup has. It is -1 until it has a snapshot from this master."""
    confirmed_round: int = 0
    awaited_number: int = 1
    """The number of the message that the backup must acknowledge before it gets more, or 0 for
    none.
    """


class _HeldEffects(NamedTuple):
    """Answers and events that the master holds back until a majority of voters has confirmed
    `round`.
    """

    round: int
    effects: list[Effect]
    is_job_over: bool


class Leader:
    """The replication state of the master of one view.

    `last_contact_times` says since when the previous master has been silent.
    """

    def __init__(
        self,
        me: str,
        master: Master,
        position: LogPosition,
        voters: list[str],
        election_s: float | None,
        last_contact_times: Mapping[str, float] | None = None,
    ) -> None:
        self.voters = voters
        self._own_peer = me
        self._plane = master.plane
        self._view = position.view
        self._election_timeout_s = election_s

        self._log_start = position.length
        """How many entries came before those in `_log`."""
        self._log: list[bytes] = []
        """The entries that a backup may still need. An empty one stands for a change of voters."""
        self._backups = {
            peer: _Backup(last_contact_at)
            for peer, last_contact_at in (last_contact_times or {}).items()
            if peer in voters
        }
        self._dropped_learners: set[str] = set()
        """Agents that were tried as voters and dropped. Others are tried before them."""
        self._uninformed_agents = set(self._plane.agents) - {me}
        """Agents that may not know this master yet."""

        self._held_effects: deque[_HeldEffects] = deque()
        self._round = 0
        """The newest round."""
        self._confirmed_round = 0
        """The newest round that a majority has confirmed."""
        self._urgent_round = 0
        """The newest round that cannot wait for the next heartbeat."""
        self._voter_change_round = 0
        """The round in which the voters changed last."""
        self._is_job_end_confirmed = False
        """True once a majority has confirmed the end of the job."""

        self._messages_sent = 0
        self._heartbeats_sent = 0
        self._next_heartbeat_at = float("-inf")
        self._change_voters(voters)

    @property
    def position(self) -> LogPosition:
        """Return how far the master's own copy of the control plane is in the log."""
        return LogPosition(self._view, self._log_start + len(self._log))

    def hold(self, effects: list[Effect], now: float, *, is_urgent: bool) -> list[Effect]:
        """Hold the master's answers and events back until a majority of voters confirms them.

        Return the effects that can be performed now.
        """
        if effects:
            self._round += 1
            self._held_effects.append(_HeldEffects(self._round, effects, self._plane.is_over))
            if is_urgent:
                self._urgent_round = self._round
        if is_urgent or len(self.voters) == 1:
            return self._advance_replication(now)
        return []

    def receive_ack(self, ack: AppendAck, now: float) -> list[Effect]:
        """Record how much of the log a backup has. Return the effects that can be performed now."""
        self._uninformed_agents.discard(ack.sender)
        backup = self._backups.get(ack.sender)
        if backup is None:
            return []
        backup.last_contact_at = now
        backup.confirmed_round = max(backup.confirmed_round, ack.round)
        if ack.position.view == self._view:
            backup.log_length = max(backup.log_length, ack.position.length)
        if ack.append_number >= backup.awaited_number:
            backup.awaited_number = 0
        return self._advance_replication(now)

    def get_deadline(self) -> float | None:
        """Return the time of the next heartbeat, or None if there is nobody to send it to."""
        if self._backups or self._uninformed_agents:
            return self._next_heartbeat_at
        return None

    def send_heartbeats(self, now: float) -> list[Effect]:
        """Send heartbeats if they are due.

        A heartbeat carries no entries. Entries that were lost are sent again when it is answered.
        """
        if self._election_timeout_s is None or now < self._next_heartbeat_at:
            return []
        effects = self._advance_replication(now)
        self._next_heartbeat_at = now + self._election_timeout_s / HEARTBEATS_PER_ELECTION_TIMEOUT
        self._heartbeats_sent += 1
        self._uninformed_agents &= self._plane.agents.keys()

        receivers = list(self._backups)
        if self._heartbeats_sent % _HEARTBEATS_PER_MASTER_ANNOUNCEMENT == 1:
            receivers += sorted(self._uninformed_agents - self._backups.keys())
        return effects + [Send(peer, self._build_append_message(now)) for peer in receivers]

    # -- rounds and entries -----------------------------------------------------------------------

    def _advance_replication(self, now: float) -> list[Effect]:
        """Release the confirmed effects, change the voters if needed, and update the backups."""
        for voter in self.voters:
            if voter != self._own_peer and voter not in self._backups:
                self._backups[voter] = _Backup(now)
        effects = self._release_confirmed_effects()

        # The voters may change again only when the last change is confirmed.
        if self._confirmed_round >= self._voter_change_round:
            voters = self._choose_voters(now)
            if voters != self.voters:
                self._change_voters(voters)
                return effects + self._advance_replication(now)

        self._plane.journal = self._log if self._backups else None
        effects += self._update_backups(now)
        self._trim_log(now)
        return effects

    def _release_confirmed_effects(self) -> list[Effect]:
        """Return the answers and events that were held back and that a majority has now
        confirmed.
        """
        rounds = sorted(
            self._round if voter == self._own_peer else self._backups[voter].confirmed_round
            for voter in self.voters
        )
        # The lower median is the newest round that a majority of the voters has confirmed.
        self._confirmed_round = max(self._confirmed_round, rounds[(len(rounds) - 1) // 2])

        effects: list[Effect] = []
        while self._held_effects:
            # Hold back the effects of unconfirmed rounds, except after the job's end has been
            # confirmed. The voters exit then, and nothing is left to disagree on.
            if (
                self._held_effects[0].round > self._confirmed_round
                and not self._is_job_end_confirmed
            ):
                break
            held = self._held_effects.popleft()
            self._is_job_end_confirmed = held.is_job_over
            effects += held.effects
        return effects

    def _update_backups(self, now: float) -> list[Effect]:
        """Send each backup what it lacks, unless it has yet to acknowledge the last message."""
        log_length = self._log_start + len(self._log)
        effects: list[Effect] = []
        for peer, backup in self._backups.items():
            if backup.awaited_number:
                continue
            if backup.log_length >= log_length and backup.confirmed_round >= self._urgent_round:
                continue
            append = self._build_append_message(now)
            if backup.log_length < self._log_start:
                append.snapshot = pickle.dumps(self._plane.dump())
            else:
                append.entries = self._log[backup.log_length - self._log_start :]
            backup.awaited_number = append.number
            effects.append(Send(peer, append))
        return effects

    def _trim_log(self, now: float) -> None:
        """Drop the log entries that every responsive backup has already."""
        log_length = self._log_start + len(self._log)
        lengths = (
            backup.log_length
            for backup in self._backups.values()
            if not self._is_backup_silent(backup, now)
        )
        shortest = min(lengths, default=log_length)
        new_start = max(shortest, self._log_start, log_length - _MAX_LOG_LENGTH)
        del self._log[: new_start - self._log_start]
        self._log_start = new_start
        if not self._backups:
            # Without backups, entries are not recorded. Advance the log's position anyway, or an
            # old copy on another host could later be taken for up to date.
            self._log_start += 1

    def _build_append_message(self, now: float) -> Append:
        """Build the next `Append` message for a backup, as yet without a snapshot or entries."""
        self._messages_sent += 1
        return Append(
            sender=self._own_peer,
            view=self._view,
            position=self.position,
            voters=self.voters,
            round=self._round,
            number=self._messages_sent,
            log_time=now,
        )

    # -- voters -----------------------------------------------------------------------------------

    def _change_voters(self, voters: list[str]) -> None:
        """Switch to a new list of voters, whose majority counts from now on."""
        # Stop sending entries to a removed voter before logging the change. If it had the newest
        # log, it would refuse its vote to every candidate, and could not be a candidate itself.
        for voter in set(self.voters) - set(voters):
            del self._backups[voter]
        self.voters = voters
        self._log.append(b"")
        self._round += 1
        self._urgent_round = self._round
        self._voter_change_round = self._round
        changed = Emit(VotersChanged(self._view, voters))
        self._held_effects.append(_HeldEffects(self._round, [changed], is_job_over=False))

    def _choose_voters(self, now: float) -> list[str]:
        """Return the next list of voters, on the way to `VOTER_COUNT` healthy ones.

        It has one voter more or fewer, so that the majorities before and after overlap. Only a
        lone voter may add two at once.
        """
        agents = self._plane.agents
        if self._election_timeout_s is None or self._own_peer not in agents or self._plane.is_over:
            return self.voters

        # Keep each anchor (the witness or the first host) that is not a voter as a learner, which
        # gets the log but does not vote. Do so even while it is silent, so that it can become a
        # voter again when it answers.
        anchors = self._plane.anchors if len(agents) >= VOTER_COUNT else []
        for peer in anchors:
            if peer != self._own_peer and peer not in self._backups:
                self._add_learner(peer, now)

        unhealthy = [
            peer
            for peer, backup in self._backups.items()
            if peer not in agents or self._is_backup_silent(backup, now)
        ]
        other_voters = [voter for voter in self.voters if voter != self._own_peer]
        healthy_voters = [voter for voter in other_voters if voter not in unhealthy]
        target_count = VOTER_COUNT if len(agents) >= VOTER_COUNT else 1
        missing_count = max(0, target_count - 1 - len(healthy_voters))

        healthy_anchors = [peer for peer in anchors if peer not in unhealthy]
        idle_anchors = [peer for peer in healthy_anchors if peer not in self.voters]
        ready = self._select_with_snapshot(idle_anchors)
        learner_count = max(0, missing_count - len(ready))
        learners = self._choose_learners(learner_count, unhealthy, anchors, now)
        ready += self._select_with_snapshot(learners)

        # If both anchors vote, remove the old voter before adding the new one, which is the reverse
        # of the usual order. Otherwise there would briefly be four voters, of which the two anchors
        # are no majority.
        do_both_anchors_vote = len(healthy_anchors) == 2 and not idle_anchors
        must_make_room = do_both_anchors_vote and bool(ready) and len(self.voters) == target_count
        if len(self.voters) > target_count or must_make_room:
            unhealthy_voters = [voter for voter in other_voters if voter in unhealthy]
            replaceable = [voter for voter in other_voters if voter not in anchors]
            leaving = unhealthy_voters[0] if unhealthy_voters else replaceable[-1]
            return [voter for voter in self.voters if voter != leaving]

        # Promote learners only when all of them have their snapshots.
        if len(ready) < missing_count:
            return self.voters
        promoted = ready[:1] if other_voters else ready
        return [*self.voters, *promoted]

    def _select_with_snapshot(self, learners: list[str]) -> list[str]:
        return [peer for peer in learners if self._backups[peer].log_length >= 0]

    def _choose_learners(
        self, count: int, unhealthy: list[str], anchors: list[str], now: float
    ) -> list[str]:
        """Choose and return up to `count` healthy learners: agents that get the log in order to
        become voters. Anchors are not among them.
        """
        agents = self._plane.agents
        old_learners = [
            peer for peer in self._backups if peer not in self.voters and peer not in anchors
        ]
        learners = [peer for peer in old_learners if peer not in unhealthy][:count]
        for peer in old_learners:
            if peer not in learners:
                del self._backups[peer]
                self._dropped_learners.add(peer)
        if len(learners) == count:
            return learners

        candidates = [
            peer for peer in agents if peer != self._own_peer and peer not in self._backups
        ]
        if self._dropped_learners.issuperset(candidates):
            self._dropped_learners.clear()
        candidates.sort(key=lambda peer: (peer in self._dropped_learners, agents[peer].node))
        for peer in candidates[: count - len(learners)]:
            self._add_learner(peer, now)
            learners.append(peer)
        return learners

    def _add_learner(self, peer: str, now: float) -> None:
        self._backups[peer] = _Backup(now)
        # Send a heartbeat now, since the new learner gets its snapshot only after it has answered
        # one.
        self._next_heartbeat_at = now

    def _is_backup_silent(self, backup: _Backup, now: float) -> bool:
        return now - backup.last_contact_at > (self._election_timeout_s or 0.0)
