"""What the programs above the mock share. Kernels do nothing there, so values come from the CPU."""

import ctypes
import os

import torch

import runtime
import runtime.weights.planning.plan
import runtime.weights.receive.connections
from tests.support.mock_cuda.own_host import adopt_host_of_nccl

adopt_host_of_nccl()
ME = runtime.current_worker().actor_info
if torch.cuda.device_count() > 1:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))


def fetch_as_from_another_host():
    """Have weights go through side groups, in several rounds."""
    runtime.weights.receive.connections.map_copy = lambda *_: None
    runtime.weights.planning.plan.BUCKET_BYTES = 16 * 1024


def queue_kernel(seconds):
    stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
    ctypes.CDLL(None).mock_queue_kernel(stream, ctypes.c_double(seconds))


def make_weights(version):
    generator = torch.Generator().manual_seed(version)
    sizes = [12_000, 20_000, 30, 70, 6_000, 8]
    return {f"w{size}": torch.randn(size, generator=generator) for size in sizes}


def make_gpu_weights(version):
    return {name: values.cuda() for name, values in make_weights(version).items()}


def assert_version(tensors, version):
    for name, expected in make_weights(version).items():
        assert torch.equal(tensors[name].cpu(), expected), (name, version)
