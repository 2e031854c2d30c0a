"""What the agents of a job are told."""

import pickle
from types import SimpleNamespace

from runtime.config import Config
from runtime.launcher.assigning import build_assignments
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.prepare import prepare_plan
from runtime.plan.plan import Facts


def assignments(hosts):
    options, facts = parse_options(["--hosts", f"h[001-{hosts:03}]:8", "t.py"], {}), Facts("j")
    plan = prepare_plan(options, facts)
    links = [SimpleNamespace(local=False, hello=None, clock_ahead_s=0.0) for _ in plan.hosts]
    return build_assignments(options, plan, Config(), links, None, facts)


def test_only_the_first_agent_is_told_of_the_other_hosts():
    few, many = assignments(2), assignments(512)
    assert [own.node_rank for own in many] == list(range(512))
    assert len(many[0].entry.nodes) == 512
    assert len(pickle.dumps(many[-1])) < len(pickle.dumps(few[-1])) + 20
