"""Train with and without an `Offloader`, in each rank, and compare every bit."""

import copy
import gc
import sys
from functools import partial

import psutil
import pytest
import standin
import torch
import torch.distributed as dist
from torch import nn, optim
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

import runtime
from tests.support.gpus import are_gpus_real, assert_copied, should_test_with

ADAMW = partial(optim.AdamW, lr=0.1)
FUSED_ADAMW = partial(optim.AdamW, lr=0.1, fused=True)


def make_model():
    torch.manual_seed(0)
    # Two ranks shard seven rows unevenly, and one rank gets nothing of the last layer.
    sizes = [(8, 7), (7, 7), (7, 7), (7, 1)]
    model = nn.Sequential(*(nn.Linear(*size) for size in sizes), nn.BatchNorm1d(1)).cuda()
    model[2].weight = model[1].weight
    model[0].bias.requires_grad_(False)
    return model


def compute_loss(model, step):
    model.zero_grad()
    generator = torch.Generator().manual_seed(10 * step + dist.get_rank())
    inputs = torch.randn(4, 8, generator=generator).cuda()
    loss = (model(inputs) - inputs[:, :1]).square().mean()
    loss.backward()
    return loss


def list_shards(model, optimizer):
    gradients = [parameter.grad for parameter in model.parameters()]
    state = list(getattr(optimizer, "optim", optimizer).state.values())
    leaves = tree_leaves([dict(model.state_dict()), gradients, state])
    return [getattr(each, "_local_tensor", each) for each in leaves if torch.is_tensor(each)]


def train(wrap, make_optimizer, *, takes_turns):
    inner = make_model()
    model = wrap(inner)
    optimizer = make_optimizer(list(model.parameters()))
    # Pass the inner module, which does not show whether DDP wraps it.
    offloader = runtime.Offloader(inner, optimizer)
    for step in range(3):
        if takes_turns:
            standin.reset()
            offloader.offload()
            assert all(shard.is_cpu for shard in list_shards(model, optimizer))
            offloader.onload()
            assert_copied(to_pageable=0, from_pageable=0)
        optimizer.step(partial(compute_loss, model, step))
    return list_shards(model, optimizer)


def check_training(wrap, make_optimizer):
    expected = train(wrap, make_optimizer, takes_turns=False)
    actual = train(wrap, make_optimizer, takes_turns=True)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)  # It compares the devices too.


def check_parallelism():
    check_training(fully_shard, ADAMW)
    check_training(DistributedDataParallel, FUSED_ADAMW)
    # Here the gradients and the parameters are views of buffers that the offloader cannot see.
    with_views = partial(DistributedDataParallel, gradient_as_bucket_view=True)
    zero = partial(ZeroRedundancyOptimizer, optimizer_class=ADAMW, parameters_as_bucket_view=True)
    check_training(with_views, zero)


def check_optimizers():
    # NAdam keeps some state on the CPU, ASGD keeps its step on the GPU, and L-BFGS has lists.
    for make_optimizer in (optim.NAdam, optim.ASGD, partial(optim.LBFGS, max_iter=3)):
        check_training(lambda model: model, make_optimizer)


def start_training(wrap=fully_shard, make_optimizer=FUSED_ADAMW):
    model = wrap(make_model())
    optimizer = make_optimizer(model.parameters())
    optimizer.step(partial(compute_loss, model, 0))
    return model, optimizer, runtime.Offloader(model, optimizer)


def check_memory():
    for wrap in (fully_shard, lambda model: model):
        model, optimizer, offloader = start_training(wrap)
        gc.collect()  # torch's lazy imports leave cycles that hold tensors.
        offloader.offload()
        offloader.offload()
        # A real GPU also counts the workspaces of cuBLAS.
        assert are_gpus_real() or torch.cuda.memory_allocated() == 0
        address = list_shards(model, optimizer)[0].data_ptr()
        offloader.onload()
        offloader.onload()
        offloader.offload()
        kept = [shard.detach() for shard in list_shards(model, optimizer)]
        assert kept[0].data_ptr() == address, "the block was not used again"

        values = [shard.clone() for shard in kept]
        offloader.onload()
        optimizer.step(partial(compute_loss, model, 1))
        offloader.offload()
        torch.testing.assert_close(kept, values, rtol=0, atol=0)
        del model, optimizer, offloader


def check_save_and_restore(folder):
    model, optimizer, offloader = start_training()
    checkpoints = runtime.CheckpointManager(folder)
    offloader.offload()
    checkpoints.save({"model": model, "optimizer": optimizer}, 1)
    checkpoints.wait_sync()
    offloader.onload()
    optimizer.step(partial(compute_loss, model, 1))

    resumed = fully_shard(make_model())
    new_optimizer = FUSED_ADAMW(resumed.parameters())
    offloader = runtime.Offloader(resumed, new_optimizer)
    offloader.offload()
    checkpoints.restore({"model": resumed, "optimizer": new_optimizer})
    offloader.onload()
    new_optimizer.step(partial(compute_loss, resumed, 1))
    expected = list_shards(model, optimizer)
    torch.testing.assert_close(list_shards(resumed, new_optimizer), expected, rtol=0, atol=0)


def check_changes_while_offloaded():
    model, optimizer, offloader = start_training(lambda model: model)
    calls = []
    model[0].weight.register_hook(lambda _: calls.append("early"))
    offloader.offload()
    optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    model[1].bias.register_post_accumulate_grad_hook(lambda _: calls.append("late"))
    model[3].weight.requires_grad_(False)
    offloader.onload()
    optimizer.step(partial(compute_loss, model, 1))
    assert sorted(calls) == ["early", "late"]
    assert model[3].weight.grad is None
    assert all(shard.is_cuda for shard in list_shards(model, optimizer))


def check_use_while_offloaded():
    """`onload` brings everything back after a forward pass, or after a move by hand."""

    def evaluate(model, offloader):
        with torch.no_grad():
            model.eval()(torch.ones(4, 8, device="cuda"))
        model.train()

    def move_by_hand(model, offloader):
        model.cuda()

    def move_by_hand_and_offload(model, offloader):
        model.cuda()
        offloader.offload()

    def train_after(wrap, use):
        model, optimizer, offloader = start_training(wrap)
        if use is not None:
            offloader.offload()
            use(model, offloader)
            offloader.onload()
        optimizer.step(partial(compute_loss, model, 1))
        return list_shards(model, optimizer)

    def shard_without_buffers(model):
        return fully_shard(model[:-1])  # FSDP2 gathers no buffers for a forward pass.

    cases = [
        (shard_without_buffers, evaluate),
        (DistributedDataParallel, move_by_hand),
        (DistributedDataParallel, move_by_hand_and_offload),
    ]
    for wrap, use in cases:
        torch.testing.assert_close(train_after(wrap, use), train_after(wrap, None), rtol=0, atol=0)


def check_training_without_onload():
    model, _, offloader = start_training(DistributedDataParallel)
    compute_loss(model, 1)  # DDP lays out its buckets anew in its second step.
    offloader.offload()
    model.cuda()
    with pytest.raises(runtime.MisuseError, match=r"call its Offloader's onload\(\)"):
        compute_loss(model, 1)
    offloader.onload()
    calls = []
    model.module[0].weight.register_hook(calls.append)
    compute_loss(model, 1)
    assert len(calls) == 1


def check_frozen_parameters():
    """DDP averages the parameters that were frozen at the offload, also those of torchao."""

    def train_with(prepare, *, takes_turns):
        torch.manual_seed(0)
        model = prepare(nn.Linear(8, 8).cuda())
        wrapped = DistributedDataParallel(model, init_sync=False)
        offloader = runtime.Offloader(model)
        for step in range(3):
            compute_loss(wrapped, step)
            model.requires_grad_(step != 1)
            if takes_turns:
                offloader.offload()
                assert model.weight.is_cpu
                assert model.weight.requires_grad == (step != 1)
                offloader.onload()
            model.requires_grad_(True)
        return [parameter.grad for parameter in model.parameters()]

    preparations = [lambda model: model]
    if should_test_with("torchao"):
        preparations.append(quantize_for_training)
    for prepare in preparations:
        actual = train_with(prepare, takes_turns=True)
        torch.testing.assert_close(actual, train_with(prepare, takes_turns=False), rtol=0, atol=0)


def quantize_for_training(model):
    from torchao.prototype.quantized_training import int8_weight_only_quantized_training
    from torchao.quantization import quantize_

    quantize_(model, int8_weight_only_quantized_training())
    return model


def check_properties_of_tensors():
    model = nn.Linear(4, 4, bias=False).cuda().bfloat16()
    model.weight.grad_dtype = torch.float32
    with torch.inference_mode():
        model.register_buffer("cache", torch.ones(4, device="cuda"))
        model.table = nn.Parameter(torch.ones(4, device="cuda"), requires_grad=False)
    offloader = runtime.Offloader(model)
    for _ in range(2):
        model(torch.ones(1, 4).cuda().bfloat16()).sum().backward()
        offloader.offload()
        assert (model.cache[:2] + model.table[:2]).tolist() == [2, 2]
        offloader.onload()
    assert (model.cache[:2] + model.table[:2]).tolist() == [2, 2]
    torch.testing.assert_close(model.weight.grad.cpu(), torch.full((4, 4), 2.0))


def check_kept_tensors():
    """A kept tensor holds only its own pages, once its `Offloader` has left the block."""

    def measure_held_mib():
        return (psutil.Process().memory_info().shared - shared_before) / 2**20

    model = nn.Linear(2048, 2048).cuda().requires_grad_(False)  # It has 16 MiB.
    offloader = runtime.Offloader(model)
    shared_before = psutil.Process().memory_info().shared
    states = []
    for step in range(4):
        model.bias.fill_(step)
        offloader.offload()
        states.append(model.state_dict())
        offloader.onload()
    assert measure_held_mib() > 60
    torch.testing.assert_close(states[0]["weight"], model.weight.cpu(), rtol=0, atol=0)
    biases = [state["bias"] for state in states]
    del states
    assert measure_held_mib() < 24
    del offloader
    assert measure_held_mib() < 8
    assert [bias.unique().item() for bias in biases] == [0, 1, 2, 3]


def check_failed_onload():
    model, optimizer, offloader = start_training(lambda model: model)
    model.register_buffer("large", torch.ones(2**24, device="cuda"))
    offloader.offload()
    total_bytes = torch.cuda.mem_get_info()[1]
    allowed_bytes = torch.cuda.memory_allocated() + 2**25
    torch.cuda.set_per_process_memory_fraction(allowed_bytes / total_bytes)
    with pytest.raises(torch.OutOfMemoryError):
        offloader.onload()
    assert all(shard.is_cpu for shard in list_shards(model, optimizer))
    torch.cuda.set_per_process_memory_fraction(1.0)
    offloader.onload()
    assert all(shard.is_cuda for shard in list_shards(model, optimizer))


if __name__ == "__main__":
    gc.disable()  # No memory may wait for the collector.
    dist.init_process_group("nccl")
    torch.cuda.set_device(dist.get_rank())
    check_memory()
    check_parallelism()
    check_optimizers()
    check_changes_while_offloaded()
    check_use_while_offloaded()
    check_training_without_onload()
    check_frozen_parameters()
    check_properties_of_tensors()
    check_kept_tensors()
    check_failed_onload()
    check_save_and_restore(sys.argv[1])
    with pytest.raises(runtime.MisuseError, match="but got Linear, Linear"):
        runtime.Offloader(nn.Linear(1, 1), nn.Linear(1, 1))
    dist.destroy_process_group()
