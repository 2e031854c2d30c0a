"""Which differences between members rule NCCL out, and what a warning says of the others."""

import pytest
from msgspec.structs import replace

from runtime.weights.control.messages import Participant
from runtime.weights.process_groups import nccl_setup


def make_member(role, host="a", release="2.30.7", **settings):
    return Participant(f"{role}-0", "", host, role, role, release, tuple(settings.items()))


@pytest.mark.parametrize(
    ("engine", "reason"),
    [
        ({}, ""),
        ({"gpu": ""}, ""),
        ({"gpu": "trainer", "why_no_nccl": "declines"}, "two of the workers share a GPU"),
        ({"why_no_nccl": "declines"}, "engine declines"),
        ({"why_no_nccl": "declines", "nccl_release": "2.30.4"}, "engine declines. Besides, engine"),
    ],
)
def test_gloo_has_a_reason_only_between_gpus(engine, reason):
    members = [replace(make_member("engine"), **engine), make_member("trainer")]
    found = nccl_setup.explain_gloo(members)
    assert found.startswith(reason) if reason else not found


def test_the_receivers_reason_comes_before_the_senders():
    members = [replace(make_member(role), why_no_nccl="declines") for role in ("engine", "trainer")]
    assert nccl_setup.explain_gloo(members) == "engine declines"


def test_the_role_with_the_older_nccl_is_told_to_install_the_newer_one():
    members = [make_member("trainer", release="2.30.10"), make_member("engine")]
    conflict = nccl_setup.find_nccl_conflict(members)
    assert "or else release 2.30.10 of nvidia-nccl-cu13" in conflict
    assert conflict.endswith("for engine")


def test_variables_come_before_the_users_file_and_those_of_the_log_are_left_out(
    monkeypatch, tmp_path
):
    file = tmp_path / "nccl.conf"
    file.write_bytes(
        b"# NCCL_ALGO=Tree\r\nNCCL_BUFFSIZE=1\r\nNCCL_SOCKET_IFNAME==ib0\r\n\xff\nNCCL_X"
    )
    variables = {"NCCL_CONF_FILE": str(file), "NCCL_BUFFSIZE": "2", "NCCL_DEBUG": "INFO", "A": "b"}
    monkeypatch.setattr(nccl_setup.os, "environ", variables)

    settings = dict(nccl_setup.read_nccl_settings.__wrapped__())
    assert settings["NCCL_BUFFSIZE"] == "2"
    assert settings["NCCL_SOCKET_IFNAME"] == "=ib0"
    assert settings.keys().isdisjoint({"NCCL_ALGO", "NCCL_DEBUG", "NCCL_X", "A"})


@pytest.mark.parametrize(
    ("engine", "conflict"),
    [
        ({"host": "b", "release": "2.30.4"}, "engine has NCCL 2.30.4 and trainer has NCCL 2.30.7"),
        ({"release": "2.26.2"}, "engine has NCCL 2.26.2, and 2.27 or newer is needed"),
        ({"release": ""}, "the torch of engine comes with no libnccl.so. Install nvidia-nccl-cu13"),
        ({"NCCL_CUMEM_ENABLE": "0"}, "engine has NCCL_CUMEM_ENABLE=0 and trainer on the same host"),
        ({"NCCL_CUMEM_ENABLE": "1"}, ""),
        ({"NCCL_CUMEM_ENABLE": "-2"}, ""),
        ({"NCCL_CUMEM_ENABLE": "-1"}, "engine has NCCL_CUMEM_ENABLE=-1"),
        ({"NCCL_COMM_ID": "node1:4000"}, "NCCL_COMM_ID would give all groups one address"),
        ({"NCCL_CUMEM_ENABLE": "0", "host": "b"}, ""),
        ({"NCCL_CUMEM_ENABLE": "0", "NCCL_HOSTID": "own"}, ""),
        ({"NCCL_BUFFSIZE": "8388608"}, ""),
    ],
)
def test_only_releases_a_fixed_id_and_cumem_within_a_host_rule_nccl_out(engine, conflict):
    found = nccl_setup.find_nccl_conflict([make_member("trainer"), make_member("engine", **engine)])
    assert found.startswith(conflict) if conflict else not found


def test_the_advice_begins_with_the_settings_that_differ_or_else_with_the_interface():
    trainer = make_member("trainer", NCCL_ALGO="Ring", NCCL_HOSTID="a", NCCL_BUFFSIZE="1")
    engine = make_member("engine", NCCL_ALGO="Ring", NCCL_HOSTID="b")

    _, second, third, *_ = nccl_setup.advise_on_nccl_failure([trainer, engine]).split(". ")
    assert second.endswith("differ: NCCL_BUFFSIZE=1 only in trainer-0")
    assert "--iface" in third
    assert nccl_setup.advise_on_nccl_failure([engine, engine]).startswith("If NCCL cannot connect")
