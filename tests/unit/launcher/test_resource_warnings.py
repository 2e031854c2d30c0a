"""The warnings for a job that does not use the GPUs that it was given."""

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


@pytest.mark.parametrize(("count", "is_warned"), [("auto", True), ("cpu", False), ("2", False)])
def test_auto_says_that_it_counts_no_gpu_of_amd(collect_warnings, monkeypatch, count, is_warned):
    exists = os.path.exists
    monkeypatch.setattr(os.path, "exists", lambda path: path == "/dev/kfd" or exists(path))
    assert ("AMD" in collect_warnings(f"--nproc-per-node {count}")) == is_warned
