"""A script for torchrun, which reports no steps. A kernel in rank 1's loader never ends."""

import ctypes
import os
import time

import torch
import torch.distributed as dist


def load_batch(step):
    time.sleep(0.1)
    if (step, dist.get_rank()) == (30, 1):
        ctypes.CDLL(None).mock_queue_kernel(None, ctypes.c_double(1000))
        torch.cuda.synchronize()


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("cpu:gloo,cuda:nccl")
loss = torch.zeros(1).cuda()
for step in range(40):
    dist.all_reduce(torch.zeros(1))
    load_batch(step)
    dist.all_reduce(loss)
    loss.item()
