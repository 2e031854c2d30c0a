"""A role with `min_total` goes on without the workers of lost hosts, which return by a join."""

from runtime.control.events import MemberChanged
from runtime.control.state_machine import Emit
from tests.unit.control.membership.server_urls import get_urls, report_ready
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, ops, role

HOST = {"devices": ["0"]}
SMALLER = "llm goes on with 2 of 3 workers, until a host joins for llm-2"


def make_rig(min_total=2, *, client=None, server=False, **settings):
    """Start "client-0" on h0, and one worker of "llm" on each of h1, h2 and h3."""
    engines = role("llm", 3, "one", 0, driver=False, accelerator=1, min_total=min_total)
    trainer = role("client", 1, accelerator=1, **client or {})
    rig = Rig(trainer, engines | {"is_server": server}, nodes=[HOST] * 4, **settings)
    assert rig.where() == "client-0@h0:0 llm-0@h1:0 llm-1@h2:0 llm-2@h3:0"
    if server:
        for rank, url in enumerate("abc"):
            report_ready(rig, f"llm-{rank}", url)
    return rig


def test_a_role_goes_on_without_a_deadline_and_its_worker_returns_for_free():
    rig = make_rig()
    assert rig.loses(3) == []
    assert rig.machine.get_deadline() is None
    status = rig.ask("status")
    assert (rig.said[-1], status["reason"], status["missing"]) == (SMALLER, SMALLER, ["llm-2"])
    assert rig.ask("role states")["pending"] == SMALLER
    assert "it is without a host" in rig.ask("resolve", name="llm-2")

    (start,) = rig.joins("new", **HOST)
    assert start["actors"] == {"llm-2": 1}
    assert rig.said[-1] == "llm has hosts for all its 3 workers again"
    assert rig.ask("status")["reason"] == ""


def test_other_state_machines_learn_who_is_missing():
    rig = make_rig()
    effects = rig.machine.handle_loss("agent-3", "host unreachable", rig.now)
    events = [effect.event for effect in effects if isinstance(effect, Emit)]
    (change,) = [event for event in events if isinstance(event, MemberChanged)]
    assert (change.name, change.is_missing, change.gone) == ("llm-2", True, False)


def test_a_job_that_is_smaller_finishes_and_fails_as_any_other():
    for how, code, first in (
        (WELL, 0, None),
        ({"code": 3, "error": {"final": True}}, 3, "client-0"),
    ):
        rig = make_rig()
        rig.loses(3)
        rig.exits("client-0", **how)
        rig.exits("llm-0", **STOPPED)
        end = end_of(rig.exits("llm-1", **STOPPED))
        assert (end["code"], end["first"] and end["first"]["name"]) == (code, first)


def test_below_its_min_total_a_role_ends_the_job():
    rig = make_rig()
    rig.loses(3)
    rig.loses(2)
    rig.exits("client-0", **STOPPED)
    end = end_of(rig.exits("llm-0", **STOPPED))
    assert (end["code"], end["first"]["name"]) == (69, "llm-1")
    assert "llm is below its min_total of 2" in end["reason"]


def test_below_its_min_total_a_role_waits_only_until_it_has_enough():
    rig = make_rig(join_timeout_s=60)
    rig.loses(3)
    rig.loses(2)
    assert rig.machine.get_deadline() == rig.now + 60
    assert ops(rig.joins("new", **HOST)) == ["start"]
    assert rig.machine.get_deadline() is None
    assert rig.said[-1] == SMALLER


def test_a_new_host_goes_first_to_a_role_that_cannot_do_without_it():
    engines = role("llm", 2, "one", driver=False, accelerator=1, min_total=1)
    rig = Rig(engines, role("client", 1, accelerator=1), nodes=[HOST] * 3, join_timeout_s=60)
    rig.loses(1)
    rig.loses(2)
    (start,) = rig.joins("new", **HOST)
    assert start["names"] == ["client-0"]


def test_a_smaller_role_can_be_restarted():
    rig = make_rig()
    rig.loses(3)
    assert ops(rig.tell(op="restart", role="llm")) == ["stop"]
    rig.exits("llm-0", **STOPPED)
    (start,) = rig.exits("llm-1", **STOPPED)
    assert start["actors"] == {"llm-0": 1, "llm-1": 1}
    (start,) = rig.joins("new", **HOST)
    assert start["actors"] == {"llm-2": 1}


def test_collocated_workers_leave_and_return_together():
    shared = {"driver": False, "accelerator": 0.5, "min_total": 1, "collocation": "a+b"}
    rig = Rig(role("a", 2, "one", **shared), role("b", 2, "one", **shared), nodes=[HOST] * 2)
    rig.loses(1)
    assert rig.ask("status")["missing"] == ["a-1", "b-1"]
    rig.joins("new", **HOST)
    assert rig.where() == "a-0@h0:0 a-1@new:0 b-0@h0:0 b-1@new:0"


def test_a_client_that_restarts_does_not_wait_for_a_server_without_a_host():
    rig = make_rig(client={"wait_for": ["llm"]}, server=True)
    assert rig.loses(1) == []
    assert "llm has lost a URL, and the variables of client-0 keep the old one" in rig.said[-1]
    assert ops(rig.exits("client-0", **KILLED)) == ["start"]
    assert get_urls(rig) == rig.ask("urls", role="llm") == ["b", "c"]
    assert rig.ask("urls", role="llm", rank=0) == "waiting for llm-0 to be ready; it has no host"
    assert "server_waits" not in rig.ask("status")


def test_a_client_with_the_urls_in_its_arguments_restarts_whenever_they_change():
    rig = make_rig(client={"wait_for": ["llm"], "named_servers": ["llm"]}, server=True)
    assert ops(rig.loses(1)) == ["stop"]
    rig.exits("client-0", **STOPPED)
    assert get_urls(rig) == ["b", "c"]
    assert ops(rig.joins("new", **HOST)) == ["start"]
    assert ops(report_ready(rig, "llm-0", "d")) == ["stop"]
    rig.exits("client-0", **STOPPED)
    assert get_urls(rig) == ["d", "b", "c"]
