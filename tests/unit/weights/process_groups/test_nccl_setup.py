"""Which differences between members rule NCCL out, and what a warning says of the others."""

from types import SimpleNamespace

import pytest
import torch

from runtime.base.logs import warn_once
from runtime.weights.control.messages import Participant
from runtime.weights.process_groups import nccl_setup


def make_member(role, host="a", release="2.30.7", **settings):
    return Participant(f"{role}-0", "", host, role, role, release, tuple(settings.items()))


@pytest.fixture
def load_nccl(monkeypatch):
    """Provide a function that makes torch, which was built for NCCL 2.30.7, load another one."""

    def load_nccl(*version):
        group_class = SimpleNamespace(get_runtime_nccl_version=lambda: version)
        monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", group_class, raising=False)

    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 30, 7))
    return load_nccl


def test_the_loaded_nccl_counts_and_an_old_one_is_refused_with_one_warning(load_nccl, caplog):
    load_nccl(2, 27, 3)
    assert nccl_setup.is_nccl_usable()
    assert nccl_setup.get_nccl_release() == "2.27.3"

    warn_once.cache_clear()
    load_nccl(2, 26, 2)
    assert not nccl_setup.is_nccl_usable()
    assert not nccl_setup.is_nccl_usable()
    (message,) = caplog.messages
    assert "by gloo" in message
    assert "NCCL 2.26.2" in message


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
        ({"host": "b", "release": "2.30.4"}, "trainer has NCCL 2.30.7 and engine has NCCL 2.30.4"),
        ({"NCCL_CUMEM_ENABLE": "0"}, "engine has NCCL_CUMEM_ENABLE=0 and trainer on the same host"),
        ({"NCCL_CUMEM_ENABLE": "1"}, ""),
        ({"NCCL_CUMEM_ENABLE": "0", "host": "b"}, ""),
        ({"NCCL_CUMEM_ENABLE": "0", "NCCL_HOSTID": "own"}, ""),
        ({"NCCL_BUFFSIZE": "8388608"}, ""),
    ],
)
def test_only_releases_and_cumem_within_a_host_rule_nccl_out(engine, conflict):
    found = nccl_setup.find_nccl_conflict([make_member("trainer"), make_member("engine", **engine)])
    assert found.startswith(conflict) if conflict else not found


def test_the_advice_begins_with_the_interface_and_names_only_settings_that_differ():
    trainer = make_member("trainer", NCCL_ALGO="Ring", NCCL_HOSTID="a", NCCL_BUFFSIZE="1")
    engine = make_member("engine", NCCL_ALGO="Ring", NCCL_HOSTID="b")

    first, second, *_ = nccl_setup.advise_on_nccl_failure([trainer, engine]).split(". ")
    assert "--iface" in first
    assert second.endswith("differ: NCCL_BUFFSIZE=1 only in trainer-0")
    assert "differ" not in nccl_setup.advise_on_nccl_failure([engine, engine])
