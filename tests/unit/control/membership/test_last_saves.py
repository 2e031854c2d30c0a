"""A durable save makes up for the held steps that its path has lost."""

import pytest

from runtime.control.commits.events import HeldStepEnded, HeldStepsLost, SaveCommitted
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
