"""Train with and without an `Offloader`, in each rank, and compare every bit."""

import copy
import gc
import sys
from functools import partial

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
from tests.support.gpus import are_gpus_real, assert_copied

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
    check_failed_onload()
    check_save_and_restore(sys.argv[1])
    with pytest.raises(runtime.MisuseError, match="but got Linear, Linear"):
        runtime.Offloader(nn.Linear(1, 1), nn.Linear(1, 1))
    dist.destroy_process_group()
