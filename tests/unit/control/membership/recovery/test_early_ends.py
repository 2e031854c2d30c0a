"""The notice about workers that are no drivers, and end with code 0 while the job runs."""

import pytest

from tests.unit.control.rig import WELL, Rig, role


@pytest.fixture
def rig():
    rig = Rig(role("trainer", 1, "never"), role("helper", 3, "one", driver=False))
    assert rig.exits("helper-0", **WELL) == []
    return rig


def test_they_are_named_together_and_not_restarted(rig):
    rig.exits("helper-1", **WELL)
    assert rig.waits() == []
    (notice,) = rig.said
    assert notice.startswith("helper-[0-1] ended with exit code 0 before the drivers")
    assert rig.machine.get_deadline() is None


def test_they_are_named_at_once_if_the_job_fails(rig):
    rig.raises("trainer-0")
    assert rig.said[0].startswith("helper-0 ended")


def test_nothing_is_said_if_the_job_finishes_right_after(rig):
    rig.exits("trainer-0", **WELL)
    assert rig.said == []


def test_one_that_has_met_a_closed_queue_is_not_named(rig):
    rig.tell(rig.peers["helper-1"], op="leave", closed_by=[rig.peers["trainer-0"]])
    rig.exits("helper-1", **WELL)
    rig.waits()
    (notice,) = rig.said
    assert notice.startswith("helper-0 ended")
