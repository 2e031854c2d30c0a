"""The warnings for a job that has too few CPUs, or does not use what it was given."""

import os

import pytest

from runtime.base.logs import warn_once
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.prepare import prepare_plan
from runtime.launcher.resource_warnings import warn_of_allocation
from runtime.plan.plan import Facts


@pytest.fixture
def collect_warnings(caplog):
    def collect(line, **facts):
        warn_once.cache_clear()
        options = parse_options([*line.split(), "t.py"], {})
        facts = Facts("job", **facts)
        warn_of_allocation(options, prepare_plan(options, facts), facts)
        return "\n".join(caplog.messages)

    return collect


@pytest.mark.parametrize(
    ("line", "facts", "start"),
    [
        ("-n 8", {"cpu_count": 1}, "8 workers share 1 CPU on localhost"),
        ("-n 8", {"cpu_count": 2, "gpu_count": 8}, "8 workers share 2 CPUs on localhost"),
        ("-n 8", {"cpu_count": 2}, ""),
        ("-n 8", {"cpu_count": 8, "gpu_count": 8}, ""),
        ("--hosts a,b", {"probed": {"a": (64, 8), "b": (1, 8)}}, "8 workers share 1 CPU on b"),
        ("--hosts a:8,b:8", {"cpu_count": 1}, ""),
        ("--nnodes 2 --master-addr a --nproc-per-node 8", {}, "8 workers share 1 CPU on localhost"),
    ],
)
def test_too_few_cpus_are_named(collect_warnings, line, facts, start):
    assert collect_warnings(line, **facts).partition(",")[0] == start


@pytest.mark.parametrize("variable", ["PBS_NODEFILE", "LSB_DJOB_HOSTFILE"])
@pytest.mark.parametrize(
    ("line", "names", "is_warned"),
    [
        ("", "a a b b", True),
        ("", "a a", False),
        ("--standalone", "a b", False),
        ("--hosts a", "a b", False),
        ("--nnodes 2 --master-addr a", "a b", False),
    ],
)
def test_an_unused_node_file_is_named(collect_warnings, tmp_path, variable, line, names, is_warned):
    path = tmp_path / "nodes"
    path.write_text(names.replace(" ", "\n"))
    assert (f"-H ${variable}" in collect_warnings(line, env={variable: str(path)})) == is_warned


@pytest.mark.parametrize(("count", "is_warned"), [("auto", True), ("cpu", False), ("2", False)])
def test_auto_says_that_it_counts_no_gpu_of_amd(collect_warnings, monkeypatch, count, is_warned):
    exists = os.path.exists
    monkeypatch.setattr(os.path, "exists", lambda path: path == "/dev/kfd" or exists(path))
    assert ("AMD" in collect_warnings(f"--nproc-per-node {count}")) == is_warned
