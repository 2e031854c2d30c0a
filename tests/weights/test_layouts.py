"""Move random pairs of layouts between real processes, by shared memory and by gloo.

`WEIGHTS_CASES=200` tries more of them.
"""

import os
import subprocess
import sys

import pytest

from tests.support.job import ROOT
from tests.weights.layouts_job import RECEIVERS, SENDERS

_JOB_FILE = """
config = {{ cases = {cases} }}
global_env = {{ OMP_NUM_THREADS = "1" }}
collocation = [["sender", "near"]]

[roles.sender]
entry = "tests.weights.layouts_job:send"
total = {senders}
per_group = {senders}

[roles.near]
entry = "tests.weights.layouts_job:receive"
total = {receivers}
per_group = {receivers}

[roles.far]
entry = "tests.weights.layouts_job:receive"
total = {receivers}
"""


@pytest.mark.timeout(600)
def test_random_layouts_arrive_bit_for_bit_and_no_byte_twice(tmp_path):
    cases = int(os.environ.get("WEIGHTS_CASES", "15"))
    job_file = _JOB_FILE.format(cases=cases, senders=SENDERS, receivers=RECEIVERS)
    (tmp_path / "job.toml").write_text(job_file)
    hosts = f"a:{SENDERS + RECEIVERS},b:{RECEIVERS}:far"
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.several", "--job", "job.toml", "--log-dir", "logs"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PRETENDED_HOSTS": hosts},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(f"{cases} cases were exact") == 2 * RECEIVERS
