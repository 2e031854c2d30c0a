"""A role whose edited code fails waits for the next edit, while the other roles stay up."""

from __future__ import annotations

import pytest

from runtime.control.membership.recovery import hangs
from tests.unit.control.rig import STOPPED, Rig, end_of, ops, role, spread


def restart_trainer(rig: Rig, *, is_for_edit: bool = True) -> None:
    rig.tell(op="restart", role="trainer", is_for_edit=is_for_edit)
    assert ops(rig.exits("trainer-0", **STOPPED)) == ["start"]


@pytest.mark.parametrize("policy", ["one", "gang", "never"])
def test_all_ranks_start_again_after_the_next_edit(policy):
    rig = Rig(role("trainer", 2, policy, most=0), role("engine", 1, driver=False))
    rig.tell(op="restart", role="trainer", is_for_edit=True)
    rig.exits("trainer-0", **STOPPED)
    rig.exits("trainer-1", **STOPPED)

    for _ in range(5):
        (stop,) = rig.raises("trainer-0", "NameError")
        assert (stop["op"], stop["names"]) == ("stop", ["trainer-1"])
        assert rig.raises("trainer-1", "NameError") == []
        assert "the other roles stay up" in rig.said[-1]
        rig.now += 500
        (start,) = rig.tell(op="restart", role="trainer", is_for_edit=True)
        assert list(start["actors"]) == ["trainer-0", "trainer-1"]


def test_a_typo_leaves_the_role_its_restarts():
    rig = Rig(role("trainer", 1), role("engine", 1, driver=False))
    restart_trainer(rig)
    for _ in range(2):
        assert [ops(rig.raises("trainer-0")) for _ in range(4)] == [["start"]] * 3 + [[]]
        assert ops(rig.tell(op="restart", role="trainer", is_for_edit=True)) == ["start"]


def test_without_another_edit_the_job_ends_with_the_failure():
    rig = Rig(role("trainer", 1, "never"), role("engine", 1, driver=False))
    restart_trainer(rig)
    assert rig.raises("trainer-0") == []
    assert rig.machine.get_deadline() <= rig.now + 600

    rig.now += 600
    (stop,) = rig.sent(rig.machine.tick(rig.now))
    assert stop["names"] == ["engine-0"]
    end = end_of(rig.exits("engine-0", **STOPPED))
    assert (end["code"], end["first"]["name"]) == (1, "trainer-0")
    assert rig.machine.get_deadline() is None


@pytest.mark.parametrize(("is_for_edit", "run_s"), [(False, 0), (True, 601)])
def test_other_failures_end_the_job_at_once(is_for_edit, run_s):
    rig = Rig(role("trainer", 1, "never"), role("engine", 1, driver=False))
    restart_trainer(rig, is_for_edit=is_for_edit)
    rig.now += run_s
    (stop,) = rig.raises("trainer-0")
    assert stop["names"] == ["engine-0"]


def test_a_job_without_other_roles_has_nothing_to_keep_up():
    rig = Rig(role("trainer", 1, "never"))
    restart_trainer(rig)
    assert end_of(rig.raises("trainer-0"))["code"] == 1


def test_the_monitor_of_hangs_learns_that_a_role_which_waits_for_an_edit_will_be_back():
    rig = Rig(role("trainer", 1, "never"), role("engine", 1, driver=False))
    restart_trainer(rig)
    rig.raises("trainer-0")
    assert hangs.describe_roles(rig.machine._job).roles["trainer"].is_restarting


def test_a_late_error_of_the_old_code_does_not_count_against_the_next_edit():
    rig = Rig(role("trainer", 2, most=0), role("engine", 1, driver=False))
    rig.tell(op="restart", role="trainer", is_for_edit=True)
    rig.exits("trainer-0", **STOPPED)
    rig.exits("trainer-1", **STOPPED)
    rig.raises("trainer-0", "NameError")
    rig.tell(op="restart", role="trainer", is_for_edit=True)
    assert ops(rig.raises("trainer-1", "NameError", stopped=False)) == ["start"]


def test_no_edit_is_awaited_from_a_role_that_lacks_a_host():
    rig = Rig(spread("trainer"), role("engine", 1, driver=False))
    rig.tell(op="restart", role="trainer", is_for_edit=True)
    rig.exits("trainer-0", **STOPPED)
    rig.exits("trainer-1", **STOPPED)
    rig.loses(1)
    status = rig.ask("status")
    assert status["stage"] == "stopping"
    assert status["reason"].startswith("no other host has room for trainer-1")
