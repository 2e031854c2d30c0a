"""Test that a forked process can use the GPU, be it a worker or a child such as vLLM's engine."""

import os
from pathlib import Path

import pytest

from tests.support.gpus import standin_env
from tests.support.mock_cuda.jobs import describe_role

PRELOADS = {
    "starts_cuda": "import torch\ntorch.ones(1, device='cuda')",
    "starts_driver": "import ctypes\nctypes.CDLL('libcuda.so.1').cuInit(0)",
    "asks_driver": "import torch\ntorch.cuda.is_available()",
    "counts_gpus": "import torch\ntorch.cuda.device_count()",
}


def test_a_forked_child_can_use_the_gpu_after_calls_that_need_none(launch):
    job = launch("-n", "1", Path(__file__).with_name("fork_program.py"), env=standin_env(1))
    assert job.wait(300) == 0, job.describe()
    assert "passed" in job.out


@pytest.mark.real_gpus
def test_a_worker_can_use_the_gpu_whatever_its_preload_does_with_cuda(write, launch, tmp_path):
    write("copy_one.py", "import torch\nprint('copied', torch.ones(1).cuda().item())")
    roles = []
    for name, code in PRELOADS.items():
        write(f"{name}.py", code)
        share = {"accelerator": 1 / len(PRELOADS)}
        roles.append(describe_role(name, "copy_one.py", preload=["torch", name], resource=share))
    env = standin_env(1)
    env["PYTHONPATH"] += os.pathsep + str(tmp_path)
    job = launch("--job", write("job.toml", "".join(roles)), env=env)
    assert job.wait(300) == 0, job.describe()
    assert "ModuleNotFoundError" not in job.err, job.describe()
    assert job.out.count("copied 1.0") == len(PRELOADS), job.describe()
