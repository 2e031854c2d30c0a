"""Ranks that would only hold a step learn whether another rank keeps it."""

from itertools import permutations

import msgpack
import pytest

from runtime.control.commits.events import RankExited
from runtime.control.commits.messages import AskIfStepIsKept, BeginSave
from runtime.control.commits.state_machine import Commits
from runtime.control.state_machine import CallId, Reply

WORLD = 3


class Ranks:
    """The ranks of one role. Each request goes to a master made from the last one's dump."""

    def __init__(self):
        self.commits = Commits()
        self.answers = {}

    def ask(self, rank, step=1):
        self._send(AskIfStepIsKept("p", "t", step, WORLD, rank), CallId("asking", rank))

    def begin(self, rank, step=1):
        self._send(BeginSave(f"{step}.{rank}", "p", "t", step, WORLD, rank), CallId("saving", 0))

    def end(self, rank):
        self._note(self.commits.handle_event(RankExited("t", rank, "killed", False), 0.0))

    def _send(self, request, call):
        state = msgpack.packb(self.commits.dump())
        self.commits = Commits()
        self.commits.load(msgpack.unpackb(state, strict_map_key=False))
        self._note(self.commits.handle(request, call, 0.0))

    def _note(self, effects):
        for effect in effects:
            if isinstance(effect, Reply) and effect.call.client == "asking":
                assert effect.call.id not in self.answers
                self.answers[effect.call.id] = effect.value


@pytest.mark.parametrize("keeping", [(), (0,), (0, 2)])
def test_all_get_the_same_answer_in_any_order(keeping):
    for order in permutations(range(WORLD)):
        ranks = Ranks()
        for rank in order:
            if rank in keeping:
                ranks.begin(rank)
            else:
                ranks.ask(rank)
        assert ranks.answers == {rank: bool(keeping) for rank in order if rank not in keeping}
        assert not ranks.commits._state.keep_votes.votes


def test_a_late_save_of_the_step_before_is_no_answer():
    ranks = Ranks()
    ranks.begin(0, step=1)
    ranks.ask(0, step=2)
    ranks.begin(1, step=1)
    assert ranks.answers == {}

    reason = ranks.commits.explain_wait(CallId("asking", 0))
    assert (reason.waiter, reason.awaited.on) == ("t-0", ("t-1", "t-2"))

    ranks.begin(1, step=3)
    assert ranks.answers == {0: False}


def test_nobody_waits_for_a_rank_that_has_ended():
    ranks = Ranks()
    ranks.ask(0)
    ranks.end(2)
    ranks.ask(1)
    assert ranks.answers == {0: False, 1: False}
