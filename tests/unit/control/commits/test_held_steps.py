"""The master's choice among held steps. Each request goes to a master that is new."""

import pytest

from runtime.control.commits.events import (
    HeldStepChosen,
    HeldStepEnded,
    HeldStepsLost,
    RankExited,
    SaveUnfinished,
)
from runtime.control.commits.held_steps import HeldSteps
from runtime.control.commits.messages import (
    BeginSave,
    GetHeldChoice,
    GetLastBegunStep,
    GetLatestCheckpoint,
    GetSaveOutcome,
    GetShare,
    GetTimeSinceProgress,
    HeldStep,
    ListOtherSteps,
    ListRanksEndedWithoutOffer,
    OfferHeldSteps,
    ReportCommitted,
    ReportHolding,
    ReportSaveFailed,
    ReportWriteProgress,
    WaitForSaves,
    WaitForTurn,
)
from runtime.control.commits.state_machine import Commits
from runtime.control.events import JobEnded, MemberChanged
from runtime.control.state_machine import CallId, Changed, Emit, Later


class HeldRig:
    def __init__(self, world=2):
        self._machine = Commits()
        self._world = world
        self._count = 0
        self._waiting_queries = []
        self.events = []
        self.now = 0.0

    def apply(self, method, *arguments):
        state = self._machine.dump()
        self._machine = Commits()
        self._machine.load(state)
        effects = getattr(self._machine, method)(*arguments, self.now)
        self.events += [effect.event for effect in effects if isinstance(effect, Emit)]
        self._check_wakeups(effects)
        return effects

    def _check_wakeups(self, effects):
        """Fail if a query that had to wait has an answer now, and nothing has woken it."""
        woken = {effect.topic for effect in effects if isinstance(effect, Changed)}
        still_waiting = []
        for query, topic in self._waiting_queries:
            answer, *_ = self._machine.handle(query, CallId("agent-0", 0), self.now)
            if isinstance(answer, Later):
                still_waiting.append((query, answer.topic))
            else:
                assert topic in woken, f"{query} is not woken"
        self._waiting_queries = still_waiting

    def ask(self, request, rank=0):
        answer, *_ = self.apply("handle", request, CallId(f"agent-{rank}", 0))
        if isinstance(answer, Later):
            self._waiting_queries.append((request, answer.topic))
            return answer
        return answer.value

    def offer(self, rank, *steps):
        self._count += 1
        held = [step if isinstance(step, HeldStep) else HeldStep(0, step) for step in steps]
        offer = OfferHeldSteps(str(self._count), "p", "t", self._world, rank, f"t-{rank}.0", held)
        return self.ask(offer, rank)

    def exit(self, rank):
        self.apply("handle_event", RankExited("t", rank, "SIGKILL", is_clean=False))

    def announce(self, rank, state="starting"):
        self.apply("handle_event", MemberChanged(f"t-{rank}", "t", state, "", gone=False))

    def begin(self, rank, step):
        return self.ask(BeginSave(f"save by {rank}", "p", "t", step, self._world, rank), rank)

    def get_choice(self, token):
        return self.ask(GetHeldChoice(token))

    def must_restore_wait(self):
        return isinstance(self.ask(WaitForSaves("p", "t")), Later)

    def list_losses(self):
        losses = [event.reason for event in self.events if isinstance(event, HeldStepsLost)]
        errors = [event.error for event in self.events if isinstance(event, HeldStepEnded)]
        return losses + list(filter(None, errors))


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([7, 8], [7, 8], (0, 8)),
        ([8, 9], [7, 8], (0, 8)),
        ([8], [7, 8], (0, 8)),
        # The ranks have gone back to step 3, or one has saved step 8 a second time.
        ([8, HeldStep(1, 3)], [8, HeldStep(1, 3)], (1, 3)),
        ([8, HeldStep(1, 8)], [7, 8], (0, 8)),
    ],
)
def test_the_last_save_that_all_ranks_hold_is_chosen(first, second, expected):
    rig = HeldRig()
    token = rig.offer(0, *first)
    assert isinstance(rig.get_choice(token), Later)
    assert rig.offer(1, *second) == token
    assert rig.get_choice(token).place == expected
    assert rig.events == [HeldStepChosen("t", "p", expected[1])]
    assert rig.must_restore_wait()


@pytest.mark.parametrize("second", [[], [9, 10], [HeldStep(1, 8)]])
@pytest.mark.parametrize("job_ends", [False, True])
def test_without_a_common_step_nothing_is_written_and_the_user_is_told(second, job_ends):
    rig = HeldRig()
    token = rig.offer(0, 7, 8)
    rig.offer(1, *second)
    assert rig.get_choice(token) is None
    assert rig.list_losses() == [], "it is not known yet whether the role starts again"
    rig.exit(0)
    if job_ends:
        rig.apply("handle_event", JobEnded())
    else:
        rig.announce(0)
    assert rig.list_losses() == ["there is none that all ranks have"]
    assert not rig.must_restore_wait()


def test_steps_that_all_ranks_have_dropped_are_no_loss():
    rig = HeldRig()
    token = rig.offer(0)
    rig.offer(1)
    assert rig.get_choice(token) is None
    assert rig.events == []
    assert not rig.must_restore_wait()


def test_a_rank_may_leave_the_job_before_its_agent_offers():
    rig = HeldRig()
    rig.exit(1)
    token = rig.offer(0, 8)
    rig.exit(0)
    rig.announce(1, "restarting")
    rig.offer(1, 8)
    assert rig.get_choice(token).step == 8


def test_a_rank_that_runs_on_is_told_from_one_whose_offer_will_not_come():
    rig = HeldRig(world=4)
    token = rig.offer(1, 8)
    rig.exit(1)
    assert rig.ask(ListRanksEndedWithoutOffer(token)) == []
    rig.exit(2)
    rig.apply("handle_loss", "agent-1", "its container has ended")
    rig.offer(0, 8)
    assert rig.ask(ListRanksEndedWithoutOffer(token)) == [1, 2]


def test_a_rank_that_has_never_joined_is_not_taken_for_a_successor():
    rig = HeldRig()
    token = rig.offer(0, 8)
    rig.exit(0)
    rig.announce(1)
    rig.offer(1, 8)
    assert rig.get_choice(token).step == 8


@pytest.mark.parametrize("state", ["starting", "removed"])
def test_an_offer_does_not_outlast_its_incarnation(state):
    rig = HeldRig()
    old_token = rig.offer(0, 8)
    rig.exit(0)
    rig.announce(0, state)
    assert rig.get_choice(old_token) is None
    assert rig.list_losses() == ["rank 1 has not ended, or had none"]
    assert isinstance(rig.get_choice(rig.offer(1, 8)), Later)


def test_the_restart_of_another_role_leaves_the_offers_alone():
    rig = HeldRig()
    token = rig.offer(0, 8)
    rig.apply("handle_event", RankExited("judge", 0, "SIGKILL", is_clean=False))
    rig.apply("handle_event", MemberChanged("judge-0", "judge", "starting", "", gone=False))
    assert rig.offer(1, 8) == token
    assert rig.events == [HeldStepChosen("t", "p", 8)]


def test_a_step_that_is_saved_alone_needs_no_other_rank_and_survives_the_restart():
    rig = HeldRig(world=1)
    token = rig.offer(0, 8)
    rig.exit(0)
    rig.announce(0)
    assert rig.get_choice(token).step == 8
    assert rig.must_restore_wait()


@pytest.mark.parametrize("error", ["", "the disk is full"])
def test_a_written_save_of_the_step_ends_first_and_is_repeated_if_it_fails(error):
    rig = HeldRig()
    written = rig.begin(0, 8)
    rig.begin(1, 8)
    token = rig.offer(0, 7, HeldStep(0, 8, written))
    assert isinstance(rig.get_choice(token), Later)
    rig.offer(1, 7, HeldStep(0, 8, "save by 1"))
    assert rig.get_choice(token) == HeldStep(0, 8, written)
    assert rig.events == []

    if error:
        rig.ask(ReportSaveFailed(written, 0, error))
        assert rig.get_choice(token).step == 8
        rig.ask(ReportSaveFailed(token, 0, error))
        assert rig.events[-1] == HeldStepEnded("t", "p", 8, error)
    else:
        rig.ask(ReportCommitted(written, 0, "p", "t-0"))
        assert rig.get_choice(token) is None
        assert not rig.list_losses()
    assert not rig.must_restore_wait()


def test_steps_are_chosen_during_earlier_writes_and_written_in_their_order():
    def list_turns():
        return [not isinstance(rig.ask(WaitForTurn(token, 0)), Later) for token in (repeat, later)]

    rig = HeldRig(world=1)
    written = rig.begin(0, 5)
    repeat = rig.offer(0, HeldStep(0, 5, written))
    later = rig.offer(0, 8)
    assert rig.get_choice(later) == HeldStep(0, 8)
    rig.ask(ReportSaveFailed(written, 0, "the disk is full"))
    assert list_turns() == [True, False]
    rig.ask(ReportCommitted(repeat, 0, "p", "t-0"))
    assert list_turns() == [True, True]
    assert [event.step for event in rig.events if isinstance(event, HeldStepChosen)] == [5, 8]


def test_the_event_of_a_failure_says_whether_a_rank_or_the_storage_is_the_cause():
    rig = HeldRig()
    rig.ask(ReportSaveFailed(rig.begin(0, 7), 0, "disk full"))
    rig.begin(1, 7)
    rig.begin(0, 8)
    rig.begin(1, 9)
    # A full disk counts even if a writer meets it before the other rank has begun.
    assert [event.lacks_rank for event in rig.events] == [False, True]

    rig = HeldRig()
    rig.offer(0, 9)
    rig.ask(ReportSaveFailed(rig.offer(1, 9), 0, "NaN", has_diverged=True))
    assert rig.events[-1] == HeldStepEnded("t", "p", 9, "NaN", has_diverged=True)


@pytest.mark.parametrize("offers", [0, 1, 2])
def test_the_loss_of_a_host_is_reported_once(offers):
    rig = HeldRig()
    for rank in (0, 1):
        rig.ask(ReportHolding("t", f"t-{rank}.0", is_holding=True), rank)
    tokens = [rig.offer(rank, 8) for rank in range(offers)]
    rig.apply("handle_loss", "agent-1", "no power")
    for tell in (rig.exit, rig.announce):
        tell(0)
        tell(1)
    rig.apply("handle_event", JobEnded())
    (reason,) = rig.list_losses()
    assert "no power" in reason
    assert not any(map(rig.get_choice, tokens))
    assert not rig.must_restore_wait()


def test_a_restore_does_not_wait_for_a_host_that_is_lost_after_the_last_offer():
    rig = HeldRig()
    written = rig.begin(0, 5)
    rig.begin(1, 5)
    token = rig.offer(0, 8)
    rig.offer(1, 8)
    rig.apply("handle_loss", "agent-1", "no power")
    rig.ask(ReportCommitted(written, 0, "p", "t-0"))
    assert rig.get_choice(token) is None
    assert len(rig.list_losses()) == 1
    assert not rig.must_restore_wait()


def test_only_the_first_rank_that_stops_holding_warns():
    rig = HeldRig()
    reports = [ReportHolding("t", f"t-{rank}.0", is_holding=False) for rank in (0, 1)]
    assert list(map(rig.ask, reports)) == [True, False]


@pytest.mark.parametrize("is_held", [False, True])
def test_the_time_since_a_save_made_progress_is_known(is_held):
    rig = HeldRig(world=1)
    rig.now = 100.0
    token = rig.offer(0, 8) if is_held else rig.begin(0, 8)
    rig.now = 130.0
    assert rig.ask(GetTimeSinceProgress()) == 30
    rig.ask(ReportWriteProgress(token, 0))
    rig.now = 135.0
    assert rig.ask(GetTimeSinceProgress()) == 5


def test_asking_about_a_stalled_save_is_no_progress():
    """The job's end would otherwise wait for that save for as long as somebody asks."""
    rig = HeldRig()
    token = rig.begin(0, 8)
    rig.now = 30.0
    for query in (
        GetLastBegunStep("p", "t"),
        GetLatestCheckpoint(),
        GetHeldChoice(token),
        ListRanksEndedWithoutOffer(token),
        ListOtherSteps(token, 0),
        GetShare(token, 0),
        WaitForTurn(token, 0),
        GetSaveOutcome(token, 0),
        WaitForSaves(),
    ):
        rig.ask(query)
        assert rig.ask(GetTimeSinceProgress()) == 30, query


def test_the_end_of_the_job_announces_the_durable_saves_that_are_still_open():
    rig = HeldRig(world=1)
    rig.begin(0, 8)
    rig.apply("handle_event", JobEnded())
    assert rig.events == [SaveUnfinished("t", "p", 8)]


def test_only_the_holders_of_a_lost_agent_are_forgotten():
    held = HeldSteps(holders={"a": {"a-0": "lost", "a-1": "alive"}, "b": {"b-0": "lost"}})
    held.record_loss("lost", "no answer")
    assert held.holders == {"a": {"a-1": "alive"}}
