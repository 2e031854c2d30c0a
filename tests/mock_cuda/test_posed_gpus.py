"""Test that one GPU poses as several under torch's CUDA build. The real GPU is an emulated one."""

from tests.support import posed_gpus
from tests.support.mock_cuda import mock_cuda_env

PROGRAM = """
import os

import torch
import torch.distributed as dist

from runtime.base.gpu import count_installed

assert count_installed() == torch.cuda.device_count() == 4
own_device = 1 + int(os.environ["RANK"])
torch.cuda.set_device(own_device)
total = torch.ones(1).cuda()
assert total.device.index == own_device

last_bytes = [str(torch.cuda.get_device_properties(device).uuid)[-2:] for device in range(4)]
assert last_bytes == ["00", "01", "02", "03"]
assert [device for device in range(4) if torch._C._cuda_hasPrimaryContext(device)] == [own_device]

dist.init_process_group("nccl", device_id=total.device)
dist.all_reduce(total)
print("sum", total.item())
dist.destroy_process_group()
"""


def test_two_ranks_have_gpus_of_their_own_and_meet_by_sockets(write, launch, monkeypatch):
    driver = mock_cuda_env(1)
    monkeypatch.setenv("LD_PRELOAD", driver["LD_PRELOAD"])
    posing = posed_gpus.posed_env(4, real_gpu="0") | {"PYTHONPATH": str(posed_gpus.HERE)}
    env = driver | posing | {"NCCL_DEBUG": "INFO"}
    job = launch("-n", "2", "--preload", "torch", write("ranks.py", PROGRAM), env=env)
    assert job.wait(300) == 0, job.describe()
    assert job.out.count("sum 2.0") == 2, job.describe()
    assert "via NET/Socket" in job.out
