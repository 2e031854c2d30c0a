"""The GRPO example over two hosts, one of them behind a slow line that loses packets."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.grpo import BRIEF_OPTIONS
from tests.support.hosts import Hosts
from tests.support.job import ROOT


@pytest.mark.timeout(240)
def test_grpo_runs_over_hosts_as_on_one(hosts: Hosts, tmp_path: Path) -> None:
    hosts.delay("host2", ms=20, loss_percent=1)
    run = ROOT / "examples" / "grpo" / "run.py"
    where = ("--hosts", "host1:2,host2:2", "--log-dir", tmp_path / "logs")
    options = ("--fast", "--steps=10", *BRIEF_OPTIONS, "--out", tmp_path / "out", *where)
    done = hosts.python(
        "host1", run, *options, cwd=tmp_path, env={"HOME": str(tmp_path)}, timeout=200
    )
    assert "step 10/10" in done.stdout
    assert "640 samples used" in done.stdout
    # Beside the launcher's first and last line, only `register` has something to say. On a busy
    # machine the launcher may also note that the rollouts have ended before the trainers.
    ours = [line for line in done.stderr.splitlines() if "runtime: " in line]
    harmless = r"runtime: (dataset |rollout\S+ ended with exit code 0)"
    assert len([line for line in ours if not re.search(harmless, line)]) == 2, done.stderr
    assert len(list((tmp_path / "out").glob("curve.*"))) == 2
    hosts.assert_empty()
