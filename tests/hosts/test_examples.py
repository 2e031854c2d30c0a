"""The GRPO example over two hosts, one of them behind a slow line that loses packets."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.rl.job import SMALL, make_options
from tests.support.hosts import Hosts
from tests.support.quiet import drop_times


@pytest.mark.timeout(240)
def test_grpo_runs_over_hosts_as_on_one(hosts: Hosts, tmp_path: Path) -> None:
    hosts.delay("host2", ms=20, loss_percent=1)
    five_steps = SMALL | {"prompts": 20, "epochs": 1, "evaluate_every": 5, "write_every": 5}
    options = make_options(five_steps)
    options += ["--hosts", "host1,host2", "--log-dir", "logs"]
    env = {"HOME": str(tmp_path)}
    done = hosts.python(
        "host1", "-m", "runtime.launch", *options, cwd=tmp_path, env=env, timeout=200
    )
    assert "step 5: held-out reward" in done.stdout
    ours = [line for line in drop_times(done.stderr).splitlines() if "runtime" in line]
    assert len(ours) == 2, done.stderr  # the launcher's first and last line
    hosts.assert_empty()
