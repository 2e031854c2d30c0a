"""Which lost saves fail a job: not those that a later save repeats, or that a program gives up."""

import pytest

from runtime.control.commits.events import (
    HeldStepChosen,
    HeldStepEnded,
    HeldStepsLost,
    SaveCommitted,
    SaveFailed,
    SaveUnfinished,
)
from tests.unit.control.rig import WELL, Rig, role

UNWRITTEN = HeldStepEnded("trainer", "/policy", 7, "disk full")


def finish_job(*events):
    """Return the end of a job whose trainer exits well after these events."""
    rig = Rig(role("trainer", 1))
    for event in events:
        rig.machine.handle_event(event, rig.now)
    rig.exits("trainer-0", **WELL)
    return rig.ask("end")


@pytest.mark.parametrize(
    "loss",
    [
        UNWRITTEN,
        HeldStepsLost("trainer", "/policy", "its host is lost"),
        HeldStepsLost("trainer", "", "its host is lost"),
    ],
)
@pytest.mark.parametrize("folder", ["/policy", "/policy/trainer"])
def test_a_durable_save_clears_the_note_of_a_lost_held_step(loss, folder):
    [note] = finish_job(loss)["checkpoints"]
    assert "loses its in-memory checkpoint" in note

    end = finish_job(loss, SaveCommitted("trainer", 8, folder, given_path="/policy"))
    assert end["code"] == 0
    assert not end.get("checkpoints")


def test_a_save_to_another_path_leaves_the_note():
    end = finish_job(UNWRITTEN, SaveCommitted("trainer", 8, "/critic", given_path="/critic"))
    assert end["code"] == 1
    assert end["checkpoints"][0].endswith("step 7 could not be written: disk full")


# -- removed roles --------------------------------------------------------------------------------

FULL_DISK = SaveFailed("trial", "/first", 7, "disk full")
MISSING_RANK = SaveFailed("trial", "/first", 7, "rank 0 has ended", lacks_rank=True)
CHOSEN = HeldStepChosen("trial", "/first", 7)
HELD_FULL_DISK = HeldStepEnded("trial", "/first", 7, "disk full")
DIVERGED = HeldStepEnded("trial", "/first", 7, "NaN", has_diverged=True)
NO_COMMON_STEP = HeldStepsLost("trial", "/first", "rank 0 had none", 7)
UNSAVED = [["/first", 7, ""]]


class Sweep:
    """A job whose program runs one trial after the other, each as the role "trial"."""

    def __init__(self):
        self.rig = Rig(role("main", 1))

    def run_trial(self, before=(), unsaved_steps=(), after=(), *, force=False):
        """Add the role and remove it. The events come `before` and `after` its removal."""
        self.rig.adds(role("trial", 1, driver=False))
        self.announce(*before)
        self.rig.tell(
            op="remove", role="trial", grace_s=0.0 if force else 30.0, gives_up_saves=force
        )
        self.rig.exits("trial-0", unsaved_steps=list(unsaved_steps))
        self.announce(*after)

    def announce(self, *events):
        for event in events:
            self.rig.machine.handle_event(event, self.rig.now)

    def finish(self, *late_events):
        """Return the job's exit code. The events come after its workers have ended."""
        self.rig.exits("main-0", **WELL)
        self.announce(*late_events)
        return self.rig.ask("end")["code"]


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize(
    ("before", "unsaved_steps", "after", "is_valid"),
    [
        ([MISSING_RANK], UNSAVED, [], False),
        ([], UNSAVED, [MISSING_RANK], False),
        ([], [], [NO_COMMON_STEP], False),
        ([CHOSEN, DIVERGED], [], [], False),
        ([CHOSEN], [], [DIVERGED], False),
        ([FULL_DISK], UNSAVED, [], True),
        ([], UNSAVED, [FULL_DISK], True),
        ([MISSING_RANK, FULL_DISK], UNSAVED, [], True),
        ([FULL_DISK], UNSAVED, [NO_COMMON_STEP], True),
        ([CHOSEN, HELD_FULL_DISK], [], [], True),
        ([CHOSEN], [], [HELD_FULL_DISK], True),
    ],
)
def test_a_removed_role_loses_only_a_writable_step_at_an_orderly_shutdown(
    before, unsaved_steps, after, is_valid, force
):
    sweep = Sweep()
    sweep.run_trial(before, unsaved_steps, after, force=force)
    assert sweep.finish() == int(is_valid and not force)


def test_the_save_of_a_killed_role_may_fail_during_the_next_trial_or_the_job_s_end():
    sweep = Sweep()
    sweep.run_trial([CHOSEN], force=True)
    sweep.run_trial([HELD_FULL_DISK])
    assert sweep.finish() == 0

    sweep = Sweep()
    sweep.run_trial(unsaved_steps=UNSAVED, force=True)
    assert sweep.finish(SaveUnfinished("trial", "/first", 7), FULL_DISK) == 0


def test_giving_up_a_trial_hides_no_loss_of_an_earlier_one():
    sweep = Sweep()
    sweep.run_trial([FULL_DISK], UNSAVED)
    sweep.run_trial(unsaved_steps=[["/second", 7, ""]], force=True)
    assert sweep.finish() == 1


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize(
    ("before", "unsaved_steps", "after"),
    [([], UNSAVED, []), ([], UNSAVED, [FULL_DISK]), ([CHOSEN], [], [HELD_FULL_DISK])],
)
def test_giving_up_a_trial_hides_no_loss_of_a_later_one_on_its_path(
    before, unsaved_steps, after, force
):
    sweep = Sweep()
    sweep.run_trial([MISSING_RANK], UNSAVED, force=force)
    sweep.run_trial(before, unsaved_steps, after)
    assert sweep.finish() == 1


def test_a_role_that_stays_in_the_job_still_loses_a_step_that_some_rank_has_not_begun():
    sweep = Sweep()
    sweep.rig.adds(role("trial", 1, driver=False))
    sweep.announce(MISSING_RANK)
    sweep.rig.exits("main-0", **WELL)
    sweep.rig.exits("trial-0", unsaved_steps=UNSAVED)
    assert sweep.rig.ask("end")["code"] == 1
