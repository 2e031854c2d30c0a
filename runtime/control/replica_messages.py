"""Declare the messages between the replicas of the control plane. `replica.py` has the protocol."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from runtime.base.messages import Message


class LogPosition(NamedTuple):
    """Says how far a copy of the control plane is in the log. A greater position is a newer
    copy.
    """

    view: int
    """The view whose master the copy came from."""
    length: int
    """The number of log entries that the copy includes."""


class _ReplicaMessage(Message):
    """A message from the replica `sender` that belongs to `view`."""

    sender: str
    view: int


class Append(_ReplicaMessage, tag="append"):
    """Brings a backup's copy up to `position`, by a `snapshot` or by the last `entries`.

    With neither, it is the master's heartbeat.
    """

    position: LogPosition
    voters: list[str]
    round: int
    """The number of the master's newest batch of held effects. A backup that reaches `position`
    confirms it.
    """
    number: int
    """Counts the master's messages, so that an acknowledgement can name the one that it answers."""
    log_time: float
    snapshot: bytes | None = None
    entries: list[bytes] = msgspec.field(default_factory=list)


class AppendAck(_ReplicaMessage, tag="ack"):
    """Answers the `Append` that had the view `append_view` and the number `append_number`."""

    append_view: int
    append_number: int
    position: LogPosition
    """How far the sender's copy of the control plane is in the log now."""
    round: int
    """The `Append.round` that the sender confirms, or 0 for none."""


class RequestVote(_ReplicaMessage, tag="elect"):
    """Asks a voter to make the sender the master of `view`."""

    is_pre_vote: bool
    """True if the sender only asks whether it would get the vote. That changes nobody's view."""
    position: LogPosition


class Vote(_ReplicaMessage, tag="vote"):
    """Answers a `RequestVote`. A refusal is sent only to tell the candidate of a newer view."""

    is_pre_vote: bool
    is_granted: bool


ReplicaMessage = Append | AppendAck | RequestVote | Vote
