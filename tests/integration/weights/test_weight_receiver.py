"""Replicas receive weights from trainers on their own host, in a job of ours and under torchrun."""

import os
import subprocess
import sys

import pytest

from tests.support.job import ROOT
from tests.support.programs import FORKING_TORCHRUN

pytestmark = pytest.mark.timeout(600)

UNDER_TORCHRUN = """
    import os, signal, threading
    import torch, torch.distributed as dist
    import runtime

    rank = runtime.init(timeout=120).actor_info.rank
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    trained = torch.nn.Linear(6, 5)
    weight = trained.weight.detach().clone()
    columns = torch.zeros(5, 3)
    shards = {"weight": runtime.TensorShard(columns, (0, 3 * rank), (5, 6))}

    sender = runtime.WeightSender("w", trained)
    with sender, runtime.WeightReceiver("w", shards) as engine:
        sender.publish(7)
        assert engine.update(timeout=120) == 7
        assert torch.equal(columns, weight[:, 3 * rank : 3 * rank + 3])
        assert engine.received_bytes == columns.nbytes

        # The replica is the whole role, so one rank alone gets nowhere, and Ctrl-C frees it.
        if rank == 0:
            try:
                engine.update(timeout=0)
            except runtime.Timeout as error:
                assert "default-1" in str(error), error
            else:
                raise AssertionError("one rank has updated alone")
            try:
                threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGINT)).start()
                engine.update()
            except KeyboardInterrupt:
                assert engine.version == 7
        dist.barrier()

        sender.publish(8)
        assert engine.update(min_version=8, timeout=120) == 8
        dist.barrier()
    dist.destroy_process_group()
    os.write(1, f"rank {rank} is done\\n".encode())
"""


def run_python(*arguments, cwd):
    env = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, *map(str, arguments)]
    ended = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=500)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


def test_replicas_of_all_kinds_receive_from_fsdp2(tmp_path):
    output = run_python("-m", "tests.support.receiver_program", cwd=tmp_path)
    assert "all checks have passed" in output


def test_overlapping_requests_each_begin_with_an_update(tmp_path):
    output = run_python("-m", "tests.support.overlapping_updates_program", cwd=tmp_path)
    assert "all checks have passed" in output


def test_ranks_of_torchrun_are_one_replica(write, shell):
    write("both.py", UNDER_TORCHRUN)
    options = "--standalone --local-addr 127.0.0.1 --nproc-per-node 2"
    output = shell(f"{FORKING_TORCHRUN} {options} both.py", timeout=500)
    assert output.count("is done") == 2
