"""Servers and their clients: who starts when, and with which URLs."""

import pytest

from runtime.errors import MisuseError, PeerLostError
from tests.unit.control.membership.server_urls import get_urls, report_ready
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, ops, role

EARLY = WELL | {"ended_early": True}


def server(count=1, policy="one", **more):
    return role("llm", count, policy, driver=False, is_server=True, **more)


def test_each_start_of_a_client_waits_for_all_its_servers():
    rig = Rig(server(2), role("client", 1, wait_for=["llm"]))
    report_ready(rig, "llm-1", "b")
    assert get_urls(rig) is None
    assert rig.ask("urls", role="llm", rank=1) == ["b"]
    assert rig.ask("urls", role="llm") == "waiting for llm-0 to be ready; it is starting"
    report_ready(rig, "llm-0", "a")
    assert get_urls(rig) == ["a", "b"]
    assert "server_waits" not in rig.ask("status")

    old_peer = rig.peers["llm-0"]
    assert ops(rig.exits("llm-0", **EARLY)) == ["start"]
    assert ops(rig.exits("client-0", **KILLED)) == ["start"]
    rig.tell(op="server", peer=old_peer, url="a", is_ready=True)
    assert get_urls(rig) is None
    assert list(rig.ask("role states")["server_waits"]) == ["llm-0", "client-0"]
    assert report_ready(rig, "llm-0", "a") == []
    assert get_urls(rig) == ["a", "b"]


def test_an_elastic_role_is_one_server():
    rig = Rig(server(2, "gang", kind="elastic"), role("client", 1, wait_for=["llm"]))
    report_ready(rig, "llm-0", "a")
    assert get_urls(rig) == ["a"]
    with pytest.raises(MisuseError, match="listens only at llm-0"):
        rig.ask("urls", role="llm", rank=1)
    with pytest.raises(MisuseError, match="the job's servers are: llm"):
        rig.ask("urls", role="client")


@pytest.mark.parametrize("policy", ["one", "gang"])
def test_a_client_with_an_old_url_in_its_arguments_restarts_for_free(policy):
    rig = Rig(server(), role("client", 1, policy, 0, wait_for=["llm"], named_servers=["llm"]))
    report_ready(rig, "llm-0", "old")
    rig.exits("llm-0", **KILLED)
    assert ops(report_ready(rig, "llm-0", "new")) == ["stop"]
    assert ops(rig.exits("client-0", **STOPPED)) == ["start"]
    assert get_urls(rig) == ["new"]


def test_another_client_runs_on_with_a_warning():
    rig = Rig(server(), role("client", 1, wait_for=["llm"]))
    report_ready(rig, "llm-0", "old")
    rig.exits("llm-0", **KILLED)
    assert report_ready(rig, "llm-0", "new") == []
    assert "the variables of client-0 keep the old one" in rig.said[-1]
    assert rig.ask("urls", role="llm") == ["new"]


def test_a_server_that_ends_with_0_too_often_fails_the_job():
    rig = Rig(server(most=0), role("client", 1, wait_for=["llm"]))
    assert ops(rig.exits("llm-0", **EARLY)) == ["stop"]
    end = end_of(rig.exits("client-0", **STOPPED))
    assert (end["code"], end["first"]["name"]) == (1, "llm-0")


def test_nobody_waits_for_an_added_server_that_is_gone():
    rig = Rig(role("trainer", 1))
    rig.adds(server(most=0), role("client", 1, wait_for=["llm"]))
    rig.exits("llm-0", **EARLY)
    assert "server_waits" not in rig.ask("status")
    with pytest.raises(PeerLostError, match="llm-0 on h0 is gone"):
        rig.ask("urls", role="llm")


def test_a_server_is_starting_until_its_health_check_passes_and_waits_say_why():
    def list_states():
        return [member["state"] for member in rig.ask("members")]

    rig = Rig(server(2, "gang", kind="elastic"))
    rig.tell(op="server", peer=rig.peers["llm-0"], url="a", is_ready=False, problem="HTTP 503")
    assert rig.ask("urls", role="llm") == "waiting for llm-0 to be ready; HTTP 503"
    assert "its health check (HTTP 503)" in str(rig.ask("status")["server_waits"])
    assert list_states() == ["starting"] * 2
    report_ready(rig, "llm-0", "a")
    assert rig.said[-1].startswith("llm-0 is ready at a after")
    assert list_states() == ["running"] * 2


@pytest.mark.parametrize(
    ("policy", "started"), [("one", ["client-0"]), ("gang", ["client-0", "client-1"])]
)
def test_a_client_that_has_ended_starts_for_a_new_url_only_in_a_gang(policy, started):
    rig = Rig(server(), role("client", 2, policy, wait_for=["llm"], named_servers=["llm"]))
    report_ready(rig, "llm-0", "old")
    rig.exits("client-1", **WELL)
    rig.exits("llm-0", **KILLED)
    report_ready(rig, "llm-0", "new")
    assert "llm has a new URL, so client-0 must start again" in rig.said
    assert rig.exits("client-0", **STOPPED)[0]["names"] == started


@pytest.mark.parametrize("report", ["returned", "handover"])
def test_a_client_that_has_returned_does_not_run_again_for_a_new_url(report):
    rig = Rig(server(), role("client", 2, "one", wait_for=["llm"], named_servers=["llm"]))
    report_ready(rig, "llm-0", "old")
    rig.tell(rig.peers["client-1"], op=report)
    rig.exits("llm-0", **KILLED)
    (stop,) = report_ready(rig, "llm-0", "new")
    assert stop["names"] == ["client-0"]
