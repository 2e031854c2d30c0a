"""What the agents of a job are told."""

import pickle
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from runtime.agent.handshake import describe_host
from runtime.config import Config
from runtime.launcher.assigning import build_assignments
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.prepare import prepare_plan
from runtime.plan.plan import Facts


def assignments(hosts, hello=None):
    options, facts = parse_options(["--hosts", f"h[001-{hosts:03}]:8", "t.py"], {}), Facts("j")
    plan = prepare_plan(options, facts)
    links = [SimpleNamespace(local=False, hello=hello, clock_ahead_s=0.0) for _ in plan.hosts]
    return build_assignments(options, plan, Config(), links, None, facts)


def test_only_the_first_agent_is_told_of_the_other_hosts():
    few, many = assignments(2), assignments(512)
    assert [own.node_rank for own in many] == list(range(512))
    assert len(many[0].entry.nodes) == 512
    assert len(pickle.dumps(many[-1])) < len(pickle.dumps(few[-1])) + 20


@pytest.mark.parametrize(
    ("library", "fitting", "unfitting"),
    [
        ("GLOO", ["enp1s0", "lo", "enp1s0,ib0"], ["eth0", "enp", "enp1s0,eth0"]),
        ("NCCL", ["enp", "eth,ib", "=ib0", "^eth0", "^=eth0", ""], ["eth0", "=enp", "=eth0,ib1"]),
    ],
)
def test_a_host_gets_no_interface_that_it_lacks(library, fitting, unfitting, monkeypatch):
    name = f"{library}_SOCKET_IFNAME"
    hello = replace(describe_host(), addresses=(("enp1s0", "10.0.0.2"), ("ib0", "10.1.0.2")))
    for value in fitting + unfitting:
        monkeypatch.setenv(name, value)
        [own] = assignments(1, hello)
        assert own.env.get(name) == (value if value in fitting else None)
