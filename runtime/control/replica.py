"""Replicate the control plane among the agents, and elect a new master when the old one is lost.

The protocol follows Viewstamped Replication (Liskov and Cowling, 2012), and the code is pure. Each
*view* has at most one master, which a majority of the *voters* has chosen. The master sends them
its whole state and then each log entry (`leader.py`). Nothing that it decides takes effect before a
majority has it.

Any two majorities share a voter. That voter votes for no candidate whose copy is older than its
own, and afterwards takes nothing from an older view. So the next master has all that took effect.
An agent never returns under its old name, so nothing is stored on disk and no log is repaired.

Unlike in the paper, a voter campaigns for a view instead of getting it by turns. It first asks
whether it would win (a *pre-vote*), so that a voter that was cut off deposes nobody.

A master applies each entry at once, and only holds its effects back. A voter whose copy is from
another view gets the whole state. A new master tells all agents, each agent tells its workers, and
every client sends its open requests again under their old numbers.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from runtime.control.events import MasterElected
from runtime.control.leader import HEARTBEATS_PER_ELECTION_TIMEOUT, Leader
from runtime.control.master import Master
from runtime.control.messages import Command, is_heartbeat
from runtime.control.replica_messages import (
    Append,
    AppendAck,
    LogPosition,
    ReplicaMessage,
    RequestVote,
    Vote,
)
from runtime.control.state_machine import CallId, Effect, Emit, Send

ELECTION_S = 3.0
"""How long the master may be silent before the voters elect another."""
_PRE_VOTE_REFUSAL_FRACTION = 2 / 3
"""For this fraction of the election timeout after hearing the master, a voter refuses pre-votes."""
_DEADLINE_ROUNDING_MARGIN_S = 1e-6
"""The margin that is added to a deadline, so that it has passed on the log's clock despite
rounding.
"""


class _Ballot(NamedTuple):
    """The election in which this replica is a candidate."""

    view: int
    is_pre_vote: bool


class Replica:
    """One agent's copy of the control plane, and its part in elections.

    `election_s` is the silence after which voters elect, or None if there are no other agents.
    The `first` agent of a job starts as its master.
    """

    def __init__(self, me: str, master: Master, election_s: float | None, *, first: bool) -> None:
        self.me = me
        self.master = master
        self.view = 0
        self.leader: Leader | None = None
        """Set while this replica is the master."""
        if first:
            self.leader = Leader(me, master, LogPosition(0, 0), [me], election_s)

        self._election_timeout_s = election_s or 0.0
        self._log_position = LogPosition(-1, 0)
        """How new this replica's copy of the plane is."""
        self._voters: list[str] = []
        self._known_master = (0, "")
        """The view and the name of the newest master that this replica knows."""
        self._last_master_contact_at = 0.0
        self._log_time_offset = 0.0
        """Log time minus this agent's clock."""

        self._voted_view = 0
        """The newest view in which this replica has given its vote."""
        self._campaign_at = 0.0
        """When this replica will campaign for the next view, unless it hears the master first."""
        self._ballot: _Ballot | None = None
        self._votes: set[str] = set()

    @property
    def voters(self) -> list[str]:
        """Return the voters, as far as this replica knows them."""
        return self.leader.voters if self.leader else self._voters

    # -- what the runner calls --------------------------------------------------------------------

    def handle(self, command: Command, call: CallId, now: float) -> list[Effect]:
        """Handle a client's command. Unless this is the master, drop it: the client repeats it."""
        # A heartbeat does not start a round of replication, since its answer can wait for the next
        # one.
        is_urgent = not is_heartbeat(command)
        return self._run_master_step(
            partial(self.master.handle, command, call), now, is_urgent=is_urgent
        )

    def receive(self, message: ReplicaMessage, now: float) -> list[Effect]:
        """Handle a message of another replica."""
        is_pre_vote = isinstance(message, RequestVote | Vote) and message.is_pre_vote
        if message.view > self.view and not is_pre_vote:
            self._enter_view(message.view, now)
        match message:
            case Append():
                return self._receive_append(message, now)
            case AppendAck():
                return self._receive_ack(message, now)
            case RequestVote():
                return self._receive_vote_request(message, now)
            case Vote():
                return self._receive_vote(message, now)

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        """Tell the master that a caller has given up."""
        return self._run_master_step(partial(self.master.cancel, call), now)

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """Tell the master that a process is gone for good."""
        return self._run_master_step(partial(self.master.handle_loss, peer, cause), now)

    def tick(self, now: float) -> list[Effect]:
        """Do what is due. The master acts on deadlines and sends heartbeats; another voter starts
        an election.
        """
        if not self.leader:
            return self._request_votes(_Ballot(self.view + 1, is_pre_vote=True), now)
        log_time = now + self._log_time_offset
        effects: list[Effect] = []
        deadline = self.master.get_deadline()
        if deadline is not None and deadline <= log_time:
            effects += self._run_master_step(self.master.tick, now)
        return effects + self.leader.send_heartbeats(log_time)

    def get_deadline(self) -> float | None:
        """Return the next time, by this agent's clock, at which `tick` has something to do."""
        if not self.leader:
            return self._campaign_at if self.me in self._voters else None
        deadlines = (self.master.get_deadline(), self.leader.get_deadline())
        earliest = min((deadline for deadline in deadlines if deadline is not None), default=None)
        if earliest is None:
            return None
        return earliest - self._log_time_offset + _DEADLINE_ROUNDING_MARGIN_S

    # -- replication ------------------------------------------------------------------------------

    def _run_master_step(
        self, step: Callable[[float], list[Effect]], now: float, *, is_urgent: bool = True
    ) -> list[Effect]:
        """Call a method of the master with the log's time, and hold its effects until a majority
        confirms them.
        """
        if not self.leader:
            return []
        log_time = now + self._log_time_offset
        return self.leader.hold(step(log_time), log_time, is_urgent=is_urgent)

    def _receive_append(self, append: Append, now: float) -> list[Effect]:
        """Update this replica's copy of the control plane from the master's message, and
        acknowledge it.
        """
        effects = self._record_elected_master(append.view, append.sender)
        is_current = append.view == self.view
        if is_current:
            self._update_plane_copy(append)
            self._last_master_contact_at = now
            self._log_time_offset = append.log_time - now
            self._ballot = None
            self._postpone_campaign(now, self._election_timeout_s)

        # Acknowledge even a master of an older view, so that it learns that it has been replaced.
        is_up_to_date = is_current and self._log_position >= append.position
        ack = AppendAck(
            sender=self.me,
            view=self.view,
            append_view=append.view,
            append_number=append.number,
            position=self._log_position,
            round=append.round if is_up_to_date else 0,
        )
        return [*effects, Send(append.sender, ack)]

    def _update_plane_copy(self, append: Append) -> None:
        """Load the snapshot or apply the new entries, unless that would leave a gap in the log."""
        if append.position <= self._log_position:
            return
        if append.snapshot is not None:
            self.master.plane.load(pickle.loads(append.snapshot))
        else:
            start = LogPosition(append.position.view, append.position.length - len(append.entries))
            if start > self._log_position:
                return
            missing = append.position.length - self._log_position.length
            for entry in append.entries[-missing:]:
                # An empty entry stands for a change of voters.
                if entry:
                    self.master.plane.apply(pickle.loads(entry))
        self._log_position = append.position
        self._voters = list(append.voters)

    def _receive_ack(self, ack: AppendAck, now: float) -> list[Effect]:
        if not self.leader or ack.append_view != self.view:
            return []
        return self.leader.receive_ack(ack, now + self._log_time_offset)

    def _record_elected_master(self, view: int, peer: str) -> list[Effect]:
        """Emit `MasterElected` if this master is newer than the one that was known."""
        if (view, peer) <= self._known_master:
            return []
        self._known_master = (view, peer)
        return [Emit(MasterElected(view, peer))]

    # -- elections --------------------------------------------------------------------------------

    def _enter_view(self, view: int, now: float) -> None:
        """Move to a newer view (election term). If this replica is the master, it steps down."""
        if self.leader:
            self._log_position = self.leader.position
            self._voters = self.leader.voters
        self.view = view
        self._ballot = None
        self.leader = None
        self.master.plane.journal = None
        self._postpone_campaign(now, self._election_timeout_s / 3)

    def _postpone_campaign(self, now: float, seconds: float) -> None:
        """Set when this voter next stands for election. Voters take turns, so the first host is
        preferred.
        """
        _, last_master = self._known_master
        candidates = [voter for voter in self._voters if voter != last_master or voter == self.me]
        place = candidates.index(self.me) if self.me in candidates else 0
        self._campaign_at = (
            now + seconds + place * 2 * self._election_timeout_s / HEARTBEATS_PER_ELECTION_TIMEOUT
        )

    def _request_votes(self, ballot: _Ballot, now: float) -> list[Effect]:
        """Ask the other voters for their votes, and count this replica's own."""
        self._ballot = ballot
        self._votes = set()
        self._postpone_campaign(now, self._election_timeout_s / 3)
        request = RequestVote(self.me, ballot.view, ballot.is_pre_vote, self._log_position)
        requests = [Send(voter, request) for voter in self._voters if voter != self.me]
        return [*requests, *self._count_vote(self.me, now)]

    def _receive_vote_request(self, request: RequestVote, now: float) -> list[Effect]:
        """Grant a vote if the candidate's view (election term) and log are new enough."""
        # A pre-vote must be for a view above ours. A real request may equal our view, since
        # receiving it has already moved this replica to that view.
        lowest_view = self.view + 1 if request.is_pre_vote else self.view
        if request.view < lowest_view:
            refusal = Vote(self.me, self.view, is_pre_vote=False, is_granted=False)
            return [Send(request.sender, refusal)]
        if self.leader or request.position < self._log_position:
            return []

        if request.is_pre_vote:
            if (
                now
                < self._last_master_contact_at
                + _PRE_VOTE_REFUSAL_FRACTION * self._election_timeout_s
            ):
                return []
        else:
            if self._voted_view >= request.view:
                return []
            self._voted_view = request.view
        vote = Vote(self.me, request.view, request.is_pre_vote, is_granted=True)
        return [Send(request.sender, vote)]

    def _receive_vote(self, vote: Vote, now: float) -> list[Effect]:
        if vote.is_granted and self._ballot == _Ballot(vote.view, vote.is_pre_vote):
            return self._count_vote(vote.sender, now)
        return []

    def _count_vote(self, voter: str, now: float) -> list[Effect]:
        """Count a vote. A majority of pre-votes starts the election, and one of votes wins it."""
        ballot = self._ballot
        assert ballot is not None
        self._votes.add(voter)
        if 2 * len(self._votes.intersection(self._voters)) <= len(self._voters):
            return []
        self._ballot = None
        if ballot.is_pre_vote:
            self.view = ballot.view
            self._voted_view = ballot.view
            return self._request_votes(_Ballot(ballot.view, is_pre_vote=False), now)
        return self._become_master(ballot.view, now)

    def _become_master(self, view: int, now: float) -> list[Effect]:
        """Take over as the master of `view`, and tell the other agents."""
        # Set log time back by the time without a master, up to the election timeout. Nobody could
        # renew a key or a lease during that time, so it must not count towards their expiry.
        self._log_time_offset -= min(now - self._last_master_contact_at, self._election_timeout_s)
        log_time = now + self._log_time_offset

        # Backdate the previous master's last contact, instead of giving it a fresh lease like the
        # other agents. A majority has not heard from it for some time.
        _, last_master = self._known_master
        last_contact_times: dict[str, float] = {}
        if last_master != self.me:
            last_contact_times[last_master] = (
                log_time - _PRE_VOTE_REFUSAL_FRACTION * self._election_timeout_s
            )

        self.master.take_over(last_contact_times, log_time)
        position = LogPosition(view, self._log_position.length)
        self.leader = Leader(
            self.me,
            self.master,
            position,
            self._voters,
            self._election_timeout_s,
            last_contact_times,
        )
        return self._record_elected_master(view, self.me) + self.leader.send_heartbeats(log_time)
