"""Which launches are one node of several, which hosts are spares, and the lines of the exchange."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.agent.rendezvous import seal_line, unseal_line
from runtime.errors import ConfigError
from runtime.launcher import per_node
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.launch_kind import decide_launch_kind
from runtime.launcher.prepare import prepare_plan
from runtime.plan.plan import Facts, LaunchKind
from tests.support.facts import add_launch_kind


def options(line, **env):
    return parse_options([*line.split(), "t.py"], env)


@pytest.mark.parametrize(
    ("line", "at"),
    [
        ("--rdzv-endpoint a", ("a", 29400)),
        ("--rdzv-endpoint [fd::1]", ("fd::1", 29400)),
        ("--rdzv-endpoint [fd::1]:7", ("fd::1", 7)),
        ("--master-addr a --node-rank 1", ("a", 29500)),
        ("--rdzv-endpoint localhost:0", None),
        ("--rdzv-endpoint a --hosts a,b", None),
        ("", None),
    ],
)
def test_nodes_meet_where_torchruns_would(line, at):
    said = options(line, PET_NNODES="1:2")
    is_per_node = decide_launch_kind(said, {}) is LaunchKind.PER_NODE
    assert (per_node.get_endpoint(said) if is_per_node else None) == at


@pytest.mark.parametrize(
    ("line", "lost", "used"),
    [
        ("--spares 1", "", "ab"),
        ("--spares 1", "a", "cb"),
        ("--spares 1", "c", "ab"),
        ("--nnodes 2:3", "b", "ac"),
        ("--join-timeout 9", "b", ""),
    ],
)
def test_a_job_starts_without_hosts_that_it_can_do_without(line, lost, used):
    plan = prepare_plan(options(f"--hosts a:1,b:1,c:1 {line}"), Facts("j", lost=frozenset(lost)))
    assert "".join(launch.info.host for launch in plan.launches) == used


@pytest.mark.parametrize("line", ["", "--nnodes 2:3", "--spares 1", "--spares 3"])
def test_it_does_not_start_with_too_few(line):
    with pytest.raises(ConfigError):
        prepare_plan(options(f"--hosts a:1,b:1,c:1 {line}"), Facts("j", lost=frozenset("ab")))


@given(st.integers(0, 84), st.binary(max_size=4))
def test_a_line_that_was_changed_is_refused(at, noise):
    line = seal_line(1, {"key": "ab"}, "secret")
    assert unseal_line(1, line, "secret") == {"key": "ab"}
    changed = line[:at] + noise + line[at + 1 :]
    for arguments in [
        (2, line, "secret"),
        (1, line, "other"),
        *[(1, changed, "secret")] * (changed != line),
    ]:
        with pytest.raises((ConfigError, ConnectionError)):
            unseal_line(*arguments)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--job j.toml", "--nnodes"),
        ("--nnodes 2 --detach t.py", "nohup"),
        ("--nnodes 2 --spares 1 t.py", "leave it out"),
    ],
)
def test_what_would_not_become_one_job_is_refused_on_every_node(line, words):
    facts = Facts(
        "j",
        own_names=("a",),
        files={"j.toml": '[roles.t]\nentry="t.py"\nkind="elastic"\nnnodes="1:2"\nnproc_per_node=1'},
    )
    said = parse_options(f"--rdzv-endpoint a {line}".split(), {})
    with pytest.raises(ConfigError, match=words):
        prepare_plan(said, add_launch_kind(facts, said))
