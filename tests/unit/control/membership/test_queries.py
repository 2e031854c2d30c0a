"""What the membership answers to those who only ask."""

import pytest

from runtime.base.messages import decode
from runtime.control.membership.messages import PackedUpdate
from runtime.errors import MisuseError, PeerLostError
from tests.unit.control.membership.adding_roles import add, job_on
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, role


def fetch_update(rig, since, **options):
    return decode(rig.ask("news", since=since, **options), PackedUpdate).unpack()


def test_an_update_has_exactly_what_came_after_the_last_one():
    rig = Rig(role("w", 1), role("old", 1), nodes=[{}])
    first = fetch_update(rig, -1)
    assert first.roles == {"w": ["h0"], "old": ["h0"]}
    assert rig.ask("removed", role="old") is None
    rig.tell(op="remove", role="old")
    assert rig.ask("removed", role="old") == "waiting for old-0 to stop"
    rig.exits("old-0", **STOPPED)
    assert rig.ask("removed", role="old") is None
    with pytest.raises(PeerLostError, match="old-0 is gone: its role was removed"):
        rig.ask("resolve", name="old-0")

    second = fetch_update(rig, first.version)
    assert (second.roles, second.removed_roles) == ({}, ["old"])
    assert list(second.ended) == list(second.exit_kinds) == [rig.peers["old-0"]]
    rig.adds(role("new", 1))
    third = fetch_update(rig, second.version)
    assert (third.roles, third.removed_roles, third.ended) == ({"new": ["h0"]}, [], {})
    assert fetch_update(rig, third.version).roles == {}
    assert rig.ask("program", added=1) == b""


def test_a_temporary_role_is_listed_on_request_and_has_hosts_once_it_is_placed():
    rig = job_on(1)
    add(rig, total=2, deferred=True)
    (name,) = rig.machine._job.pending_roles
    assert fetch_update(rig, 0).temporary_roles == {}
    assert fetch_update(rig, 0, with_temporary_roles=True).temporary_roles == {name: ["", ""]}
    assert rig.ask("resolve", name=name) == f"waiting for room for {name}-0"
    with pytest.raises(MisuseError, match="has no actor"):
        rig.ask("resolve", name=f"{name}-2")
    (start,) = rig.tell(op="admit role", role=name)
    assert start["hosts"] == ["h0", "h0"]


def test_the_status_counts_the_hosts_that_are_no_spares():
    rig = Rig(role("w", 1), nodes=[{}, {}, {"spare": True}], fewest=4, most=4, join_timeout_s=9.0)
    assert rig.ask("status")["reason"] == "waiting for hosts: 2 of 4 are there"


def test_an_agent_gets_the_layout_only_while_it_has_workers_to_run():
    rig = Rig(role("w", 2, most=0))
    running = rig.ask("wanted", node=0, since=-1)
    assert running["layout"]
    assert not any(map(running.get, ["draining", "is_ending", "stands_by"]))
    assert rig.ask("wanted", node=0, since=running["version"]) == "waiting for something to do"
    rig.exits("w-0", **KILLED)
    assert rig.ask("wanted", node=0, since=running["version"])["layout"] is None
    rig.exits("w-1", **STOPPED)
    assert rig.ask("wanted", node=0, since=-1)["is_ending"]
    assert rig.ask("end", alone=True)["code"] == 137


def test_a_command_takes_no_calls():
    with pytest.raises(MisuseError, match="w-0 runs a command"):
        Rig(role("w", 1, is_program=True)).ask("resolve", name="w")


def test_a_call_to_a_script_that_has_ended_advises_a_barrier():
    rig = Rig(role("w", 2), nodes=[{}])
    rig.exits("w-1", **WELL)
    with pytest.raises(PeerLostError, match=r"is gone: exit 0\. .* runtime\.barrier"):
        rig.ask("resolve", name="w-1")
