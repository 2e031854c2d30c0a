"""Run the steps of `peer-runtime check` that use a GPU, and find a slow rank. It has two ranks."""

import statistics
import time

import torch
import torch.distributed as dist
from common import ME, fetch_as_from_another_host
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

import runtime
from runtime.check import collectives, tensors, weight_transfer
from tests.support import watchers
from tests.support.simulated_arrivals import HostArrivals, measure_steps

STEP_COUNT = 12
SIZE_BYTES = 64 * 1024
aten = torch.ops.aten


class ComputeOnCpu(TorchDispatchMode):
    """Give the calling thread's kernels their results. The check needs them, and the mock has none.

    Allocations, views, plain copies and collectives are left to torch's CUDA code.
    """

    @classmethod
    def _should_skip_dynamo(cls):
        return False  # Or torch would import its compiler, which takes seconds.

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        operands = [leaf for leaf in tree_leaves((args, kwargs)) if torch.is_tensor(leaf)]
        devices = [operand.device for operand in operands] + [kwargs.get("device")]
        gpus = [device for device in devices if device and device.type == "cuda"]
        if not gpus or not launches_kernel(operator, operands):
            return operator(*args, **kwargs)

        device = kwargs.get("device") or operands[0].device
        if "device" in kwargs:
            kwargs = kwargs | {"device": torch.device("cpu"), "pin_memory": False}
        cpu_args = tree_map_only(torch.Tensor, copy_to_cpu, args)
        result = operator(*cpu_args, **kwargs)
        if operator._schema.is_mutable:
            view_storage(args[0]).copy_(view_storage(result))
            return args[0]
        return tree_map_only(torch.Tensor, lambda tensor: tensor.to(device), result)


def launches_kernel(operator, operands):
    if operator.namespace != "aten" or operator.is_view or "empty" in operator.name():
        return False
    if operator in (aten.copy_.default, aten._to_copy.default):
        forms = {(operand.shape, operand.stride(), operand.dtype) for operand in operands}
        return len(forms) > 1
    return operator not in (aten.record_stream.default, aten.set_.source_Storage_storage_offset)


def view_storage(tensor):
    return tensor.new_empty(0).set_(tensor.untyped_storage())


def copy_to_cpu(tensor):
    values = view_storage(tensor).cpu()
    return values.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())


@runtime.rpc
def echo(value):
    return value


def call_echo(value):
    return runtime.RoleGroup(ME.role)[1 - ME.rank].call("echo", value)


def run_check():
    software = tensors.read_software()
    assert software.gpus == ["Mock GPU (80 GiB)"] * 2, software
    assert software.nccl, software

    own_gpu = {"device": f"cuda:{ME.rank}"}
    assert tensors.run_matmul() == own_gpu
    assert tensors.send_tensors(call_echo) == own_gpu
    assert tensors.save_and_restore() == own_gpu | {"warnings": []}
    assert collectives.measure_all_reduce()["device"] == own_gpu["device"]

    fetch_as_from_another_host()
    assert weight_transfer.measure_transfer(SIZE_BYTES)["backend"] == "NCCL"
    weight_transfer.transfer_during_all_reduces(SIZE_BYTES)


def find_slow_rank():
    gradients = torch.zeros(100).cuda()
    loss = torch.zeros(1).cuda()
    for _ in range(STEP_COUNT):
        time.sleep(0.3 * (ME.rank == 1))
        dist.all_reduce(gradients)
        dist.all_reduce(loss)
        loss.item()

    answers = [None, None]
    dist.all_gather_object(answers, watchers.fetch_arrivals(runtime.current_worker()._spec))
    names = ("worker-0", "worker-1")
    arrivals = HostArrivals(dict(zip(names, answers, strict=True)))
    (steps,) = measure_steps({"host": arrivals}, {}).values()
    fast, slow = [
        statistics.median(step.delays.get((name, "host"), 0) for step in steps) for name in names
    ]
    assert STEP_COUNT - 2 <= len(steps) < STEP_COUNT, steps
    assert slow > fast, steps


dist.init_process_group("cpu:gloo,cuda:nccl")
find_slow_rank()
with ComputeOnCpu():
    run_check()
dist.destroy_process_group()
print("passed")
