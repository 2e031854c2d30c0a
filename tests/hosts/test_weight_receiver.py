"""Replicas receive weights from trainers on another host, by NCCL.

`tests/integration` runs the same checks on the CPU, and `tests/weights` uses gloo between hosts.
"""

import pytest

from tests.support.gpus import standin_env
from tests.support.job import ROOT


@pytest.mark.timeout(600)
def test_replicas_of_all_kinds_receive_from_fsdp2(hosts, tmp_path):
    env = {"HOME": str(tmp_path), "OMP_NUM_THREADS": "1"} | standin_env(4)
    env["PYTHONPATH"] += f":{ROOT}"
    program = ["-m", "tests.support.receiver_program", "host1:4,host2:2,host3:2"]
    ended = hosts.python("host1", *program, env=env, cwd=tmp_path, timeout=500)
    assert "all checks have passed" in ended.stdout
    hosts.assert_empty()
