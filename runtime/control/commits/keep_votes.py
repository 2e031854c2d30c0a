"""Tell the ranks that would only hold a step in memory whether another rank keeps that step.

A kept step is durable, so it needs a part from every rank, although perhaps only one of them knows
the score. A rank that keeps the step simply begins its save. Each other rank asks, and waits until
such a save begins, or until all ranks have asked.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from msgspec import field

from runtime.base.messages import Payload
from runtime.control.commits.messages import AskIfStepIsKept, BeginSave, describe_save_wait
from runtime.control.state_machine import CallId, Reply, WaitReason
from runtime.job import format_actor_name


class _AskingRank(NamedTuple):
    """A rank that waits for the answer about `step`."""

    step: int
    call: CallId


class _KeepVote(Payload):
    """The ranks of one role that wait for the answer about their step on one path."""

    role: str
    path: str
    world: int
    asking: dict[int, _AskingRank] = field(default_factory=dict)


class KeepVotes(Payload):
    """The ranks that do not keep their step, and wait to learn whether another rank does."""

    votes: list[_KeepVote] = field(default_factory=list)

    def add(self, request: AskIfStepIsKept, call: CallId) -> list[Reply]:
        """Let a rank wait. If it is the last of its role, answer all that nobody keeps the step."""
        vote = self._find_vote(request.role, request.path)
        if vote is None:
            vote = _KeepVote(request.role, request.path, request.world)
            self.votes.append(vote)
        vote.asking[request.rank] = _AskingRank(request.step, call)
        if len(vote.asking) < vote.world:
            return []
        return self._end_without_save(vote)

    def answer_by_save(self, save: BeginSave) -> list[Reply]:
        """Answer the ranks that ask about the step of this save, or about an earlier one."""
        vote = self._find_vote(save.role, save.path)
        if vote is None or vote.world != save.world:
            return []
        replies = []
        for rank, asking in list(vote.asking.items()):
            if asking.step <= save.step:
                del vote.asking[rank]
                replies.append(Reply(asking.call, asking.step == save.step))
        if not vote.asking:
            self.votes.remove(vote)
        return replies

    def give_up(self, role: str) -> list[Reply]:
        """Answer all ranks of a role that has lost a rank, and so cannot save the step any more."""
        votes = [vote for vote in self.votes if vote.role == role]
        return [reply for vote in votes for reply in self._end_without_save(vote)]

    def explain_wait(self, call: CallId) -> WaitReason | None:
        """Name the ranks that a request waits for. Return None if it does not wait here."""
        for vote in self.votes:
            for rank, asking in vote.asking.items():
                if asking.call == call:
                    missing = _name_missing_ranks(vote.role, vote.world, frozenset(vote.asking))
                    return WaitReason(
                        f"waiting for the other ranks to say whether they keep step {asking.step}",
                        awaited=replace(describe_save_wait(asking.step, vote.path), on=missing),
                        waiter=format_actor_name(vote.role, rank),
                    )
        return None

    def _find_vote(self, role: str, path: str) -> _KeepVote | None:
        return next((vote for vote in self.votes if (vote.role, vote.path) == (role, path)), None)

    def _end_without_save(self, vote: _KeepVote) -> list[Reply]:
        self.votes.remove(vote)
        return [Reply(asking.call, False) for asking in vote.asking.values()]


# Cache the result, so that all waiting ranks get the same tuple object. The master merges equal
# waits by the identity of this tuple.
@lru_cache(maxsize=1)
def _name_missing_ranks(role: str, world: int, present: frozenset[int]) -> tuple[str, ...]:
    return tuple(format_actor_name(role, rank) for rank in range(world) if rank not in present)
