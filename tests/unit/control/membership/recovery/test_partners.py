"""Roles that restart together: who is stopped, who starts when, and who pays."""

import pytest

from runtime.base.messages import encode
from runtime.job_toml import job_from_toml
from runtime.plan.job_setup import make_role_descriptions
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, ops, role, spread

JOB = """
[roles.llm]
entry = "llm.py"
ready = "/health"
total = 2

[roles.trainer]
entry = "train.py $RUNTIME_URL_LLM"
restart = { max = 2, together_with = ["llm"] }

[roles.other]
entry = "other.py"
wait_for = []
"""


def begin(text=JOB):
    return Rig(*map(encode, make_role_descriptions(job_from_toml(text))))


def list_names(changes, op):
    return sorted(name for change in changes if change["op"] == op for name in change["names"])


def count_used_restarts(rig):
    roles = rig.machine._job.roles
    return {name: roles[name].actors[0].restarts for name in ("llm", "trainer", "other")}


def is_trainer_held_back(rig):
    (worker,) = rig.ask("wanted", node=0, since=-1)["roles"]["trainer"]["workers"]
    return worker.get("awaits_servers", False)


def make_servers_ready(rig):
    for name in ("llm-0", "llm-1"):
        rig.tell(op="server", peer=rig.peers[name], url=name, is_ready=True)


@pytest.mark.parametrize("victim", ["trainer-0", "llm-1"])
def test_both_sides_end_before_either_starts_and_only_the_failed_one_pays(victim):
    rig = begin()
    make_servers_ready(rig)
    everybody = ["llm-0", "llm-1", "trainer-0"]
    first, last = survivors = [name for name in everybody if name != victim]
    assert list_names(rig.exits(victim, **KILLED), "stop") == survivors
    assert rig.exits(first, **STOPPED) == []
    assert list_names(rig.exits(last, **STOPPED), "start") == everybody

    failed = victim.partition("-")[0]
    assert count_used_restarts(rig) == {"llm": 0, "trainer": 0, "other": 0} | {failed: 1}
    assert [event.get("together_with") for event in rig.emitted] == [None, failed]
    assert is_trainer_held_back(rig)
    make_servers_ready(rig)
    assert not is_trainer_held_back(rig)


@pytest.mark.parametrize("is_error_reported_first", [True, False])
def test_the_error_that_a_kill_causes_on_the_other_side_costs_nothing(is_error_reported_first):
    rig = begin()
    reports = [
        lambda: rig.exits("llm-0", at=100.1, **KILLED),
        lambda: rig.raises("trainer-0", "ConnectionError", at=100.2),
    ]
    for report in reversed(reports) if is_error_reported_first else reports:
        report()
    assert len(list_names(rig.exits("llm-1", **STOPPED), "start")) == 3
    assert count_used_restarts(rig) == {"llm": 1, "trainer": 0, "other": 0}
    assert rig.emitted[0]["failure"]["name"] == "llm-0"


def test_a_role_without_restarts_left_ends_the_job_and_no_partner_starts():
    rig = begin(JOB.replace("max = 2", "max = 0"))
    assert list_names(rig.exits("trainer-0", **KILLED), "stop") == ["llm-0", "llm-1", "other-0"]
    rig.exits("llm-0", **STOPPED)
    rig.exits("llm-1", **STOPPED)
    end = end_of(rig.exits("other-0", **STOPPED))
    assert (end["code"], end["first"]["name"], end["restarts"]) == (137, "trainer-0", 0)


def test_the_command_restarts_the_servers_once_their_driver_has_ended_and_for_free():
    rig = begin()
    assert list_names(rig.tell(op="restart", role="trainer"), "stop") == ["trainer-0"]
    changes = rig.exits("trainer-0", **STOPPED)
    assert (ops(changes), list_names(changes, "stop")) == (["stop"], ["llm-0", "llm-1"])
    rig.exits("llm-0", **STOPPED)
    assert len(list_names(rig.raises("llm-1", at=100.0), "start")) == 3
    assert not any(count_used_restarts(rig).values())


def test_a_failed_edit_restarts_the_partner_when_it_is_mended():
    rig = begin(JOB.replace("max = 2", "max = 0"))
    rig.tell(op="restart", role="trainer", is_for_edit=True)
    for name in ("trainer-0", "llm-0", "llm-1"):
        rig.exits(name, **STOPPED)
    assert rig.raises("trainer-0") == []
    changes = rig.tell(op="restart", role="trainer", is_for_edit=True)
    assert [(change["op"], change["role"]) for change in changes] == [("stop", "llm")]
    rig.exits("llm-0", **STOPPED)
    assert len(list_names(rig.exits("llm-1", **STOPPED), "start")) == 3


def test_a_partner_that_has_finished_is_not_run_again():
    rig = begin()
    rig.exits("trainer-0", **WELL)
    rig.exits("llm-0", **KILLED)
    assert list_names(rig.exits("llm-1", **STOPPED), "start") == ["llm-0", "llm-1"]


def test_a_role_that_has_the_name_of_a_removed_partner_is_left_alone():
    rig = begin()
    rig.tell(op="remove", role="llm")
    rig.exits("llm-0", **STOPPED)
    rig.exits("llm-1", **STOPPED)
    rig.adds(role("llm", 1))
    assert ops(rig.exits("trainer-0", **KILLED)) == ["start"]


def test_a_lost_host_restarts_the_partner_once_while_its_role_waits_for_another():
    trainer = spread("trainer", most=0, together_with=["llm"])
    llm = role("llm", 1, most=0, driver=False, together_with=["trainer"])
    rig = Rig(trainer, llm, join_timeout_s=60.0)
    assert "llm-0@h0" in rig.where()
    assert list_names(rig.loses(1), "stop") == ["llm-0", "trainer-0"]
    assert rig.exits("llm-0", **STOPPED) == []
    assert list_names(rig.exits("trainer-0", **STOPPED), "start") == ["llm-0"]
    changes = rig.joins("h2")
    assert (ops(changes), list_names(changes, "start")) == (["start"], ["trainer-0", "trainer-1"])
