"""Locate, plan and pack the weights of real models on two GPUs, and run the receiving model.

The ranks exchange their shards as objects, so that no side group is needed.
"""

import copy
import warnings

import peft
import pytest
import standin
import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.tensor import DTensor, Partial, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import runtime
from runtime.errors import MisuseError
from runtime.integrations.sglang_memory import SharedVersion
from runtime.weights import checksums, packing
from runtime.weights.planning.layouts import TensorPiece
from runtime.weights.receive.destinations import ModelDestination
from runtime.weights.shards import LocalTensors, TensorShard, locate_tensors
from tests.support.gpus import are_gpus_real, assert_copied
from tests.support.played_transfers import plan_for, play_transfer

CPU = torch.device("cpu")
SIZES = {
    "vocab_size": 33,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 8,
}


def make_dense(seed):
    torch.manual_seed(seed)
    config = transformers.Qwen3Config(**SIZES, tie_word_embeddings=True)
    return transformers.Qwen3ForCausalLM(config).cuda().eval()


def make_experts(seed):
    torch.manual_seed(seed)
    config = transformers.Qwen3MoeConfig(
        **SIZES, num_experts=3, num_experts_per_tok=2, moe_intermediate_size=8
    )
    config._experts_implementation = "eager"
    return transformers.Qwen3MoeForCausalLM(config).cuda().eval()


def shard(model):
    for layer in model.model.layers:
        fully_shard(layer)
    return fully_shard(model)


def run_forward(model):
    with torch.no_grad():
        return model(torch.arange(6, device="cuda")[None], use_cache=False).logits.cpu()


def gather_senders(weights):
    """Return each rank's tensors, in host memory."""
    own = locate_tensors(weights, writable=False)
    views = {name: [view.cpu() for view in views] for name, views in own.views.items()}
    gathered = [None] * dist.get_world_size()
    dist.all_gather_object(gathered, (own.layout, views))
    return [LocalTensors(layout, views) for layout, views in gathered]


def transfer(senders, weights, device=CPU):
    """Fill `weights` through buckets on `device`, and compare the checksum of each piece."""
    receiver = locate_tensors(weights, writable=True)
    plan = plan_for([sender.layout for sender in senders], receiver.layout)
    play_transfer(senders, [plan], [ModelDestination(receiver)], device=device)
    assert plan.size_bytes == sum(view.nbytes for _, view in receiver.list_views())


def check_fsdp_receivers(make_model):
    """The next forward has the new weights, although the last one left parameters gathered."""
    senders = gather_senders(shard(make_model(1)))
    expected = run_forward(make_model(1))
    for form in ("module", "state dict", "prefetched"):
        model = shard(make_model(2))
        weights = model.state_dict() if form == "state dict" else model
        assert not torch.equal(run_forward(model), expected)
        if form == "prefetched":
            model.model.layers[0].unshard(async_op=True)
        transfer(senders, weights)
        assert torch.equal(run_forward(model), expected), form

    with pytest.raises(MisuseError, match="gathered form of an FSDP2 parameter"):
        locate_tensors(dict(model.named_parameters()), writable=True)


def check_adapter_only():
    """The base models are compared by samples from the GPUs, and only the adapter is written."""

    def adapt(seed, **options):
        config = peft.LoraConfig(r=3, target_modules="all-linear", **options)
        return peft.get_peft_model(make_dense(seed), config)

    trainer = adapt(1, init_lora_weights=False)
    expected = run_forward(trainer)
    engine = fully_shard(adapt(1))
    assert not torch.equal(run_forward(engine), expected)
    with runtime.WeightSender("adapter", fully_shard(trainer), adapter_only=True) as sender:
        sender.publish(1)
        with runtime.WeightReceiver("adapter", engine) as receiver:
            assert receiver.update() == 1
        assert torch.equal(run_forward(engine), expected)

        with (
            runtime.WeightReceiver("adapter", adapt(2)) as receiver,
            pytest.raises(MisuseError, match="another base model"),
        ):
            receiver.update()
        dist.barrier()
        sender.release()


def check_merged_adapter():
    """Merged weights go straight into the pinned copy, and an offloaded model merges too."""
    config = peft.LoraConfig(r=3, target_modules="all-linear", init_lora_weights=False)
    trainer = peft.get_peft_model(make_dense(1), config)
    expected = copy.deepcopy(trainer).merge_and_unload().state_dict()
    engine = make_dense(2)
    with runtime.WeightSender("merged", fully_shard(trainer), merge_lora=True) as sender:
        standin.reset()
        sender.publish(1)
        assert_copied(to_pageable=0)
        with runtime.WeightReceiver("merged", engine) as receiver:
            receiver.update()
            torch.testing.assert_close(engine.state_dict(), expected)
            dist.barrier()
            offloader = runtime.Offloader(trainer)
            offloader.offload()
            sender.publish(2)
            assert receiver.update(min_version=2) == 2
            torch.testing.assert_close(engine.state_dict(), expected)
        offloader.onload()
        torch.testing.assert_close(run_forward(trainer), run_forward(engine))
        dist.barrier()
        sender.release()


def check_small_tensors_and_columns():
    """Batches of small tensors and a rank's columns arrive exactly, through pinned memory."""
    torch.manual_seed(0)
    sizes = {f"expert{number}": 4 for number in range(2 * packing.MIN_BATCHED_TENSORS)}
    sizes["large"] = 512
    model = {name: torch.randn(size, size).cuda().t() for name, size in sizes.items()}
    engine = {}
    for name, size in sizes.items():
        columns = torch.zeros(size, size // 2, device="cuda")
        engine[name] = TensorShard(columns, (0, size // 2), (size, size))
    with runtime.WeightSender("columns", model, dtype=torch.bfloat16) as sender:
        standin.reset()
        sender.publish(1)
        with runtime.WeightReceiver("columns", engine) as receiver:
            receiver.update()
        # A kernel reads the columns where they lie, so no copy brings them to the GPU.
        assert_copied(to_pageable=0, from_pageable=0, from_pinned=0)
        for name, size in sizes.items():
            assert engine[name].local.equal(model[name][:, size // 2 :].bfloat16().float())
        dist.barrier()
        sender.release()


def check_memory_for_sglang():
    """What NCCL has brought to the GPU reaches SGLang's shared memory in one pinned copy."""
    weights = make_experts(1).cpu().state_dict()
    senders = [locate_tensors(weights, writable=False)]
    device = torch.device("cuda", torch.cuda.current_device())
    version = SharedVersion(senders[0].layout, device)
    plan = plan_for([senders[0].layout], version.targets.layout)
    standin.reset()
    play_transfer(senders, [plan], [ModelDestination(version.targets)], device=device)
    assert_copied(to_pinned=plan.size_bytes, to_pageable=0)
    torch.testing.assert_close(version.tensors, weights, rtol=0, atol=0)


def check_tensor_parallel_receiver(mesh):
    senders = gather_senders(shard(make_dense(1)))
    model = make_dense(2)
    styles = {
        "gate_proj": ColwiseParallel,
        "up_proj": ColwiseParallel,
        "down_proj": RowwiseParallel,
    }
    for layer in model.model.layers:
        parallelize_module(layer.mlp, mesh, {name: style() for name, style in styles.items()})
    transfer(senders, model, torch.device("cuda", torch.cuda.current_device()))
    torch.testing.assert_close(run_forward(model), run_forward(make_dense(1)))


def check_wrapped_names():
    plain = make_dense(1)
    model = copy.deepcopy(plain)
    layers = model.model.layers
    layers[0] = checkpoint_wrapper(torch.compile(layers[0], backend="eager"))
    layers[1] = torch.compile(checkpoint_wrapper(layers[1]), backend="eager")
    wrapped = torch.compile(nn.parallel.DistributedDataParallel(model), backend="eager")
    expected = locate_tensors(plain, writable=True).layout
    assert [tensor.name for tensor in expected] == list(plain.state_dict())
    assert expected[-1].tied_to == "model.embed_tokens.weight"
    assert locate_tensors(wrapped, writable=True).layout == expected


def check_refusals(mesh):
    with warnings.catch_warnings(action="ignore"):
        old = FullyShardedDataParallel(nn.Linear(4, 4).cuda(), use_orig_params=True)
    for weights in (old, dict(old.named_parameters())):
        with pytest.raises(MisuseError, match="use FSDP2"):
            locate_tensors(weights, writable=False)

    local = torch.zeros(7 if dist.get_rank() == 0 else 3, device="cuda")
    uneven = DTensor.from_local(local, mesh, [Shard(0)], shape=(10,), stride=(1,))
    with pytest.raises(MisuseError, match="which its placements do not give"):
        locate_tensors({"w": uneven}, writable=True)
    with pytest.raises(MisuseError, match="pending sum"):
        locate_tensors({"w": DTensor.from_local(local, mesh, [Partial()])}, writable=False)


def check_host_copies():
    """Columns reach the GPU through a pinned bucket, and a large piece in bounded steps."""
    whole = torch.randn(64, 64)
    senders = [locate_tensors({"w": whole}, writable=False)]
    fused = torch.zeros(64, 48, device="cuda")
    receiver = locate_tensors({"w": TensorShard(fused[:, 8:40], (0, 32), (64, 64))}, writable=True)
    assert packing.BucketBuffers(CPU).reserve(0, 64, receiver).is_pinned()
    plan = plan_for([senders[0].layout], receiver.layout)
    play_transfer(senders, [plan], [ModelDestination(receiver)])
    assert torch.equal(fused[:, 8:40].cpu(), whole[:, 32:])
    assert fused.count_nonzero() == 64 * 32

    packing._COPY_STEP_ELEMENTS = 20
    target = torch.zeros(64, 32, dtype=torch.bfloat16, device="cuda")
    packing.copy_values(target, senders[0].find_view(TensorPiece("w", receiver.layout[0].boxes[0])))
    assert torch.equal(target.cpu(), whole[:, 32:].bfloat16())


def check_fingerprints_and_samples():
    """Both are computed on the GPU, and a fingerprint sees each bit and each place."""
    weights = {
        "matrix": torch.randn(100, 100, device="cuda").t(),
        "unaligned": torch.randn(8, device="cuda").bfloat16()[1:],
        "scalar": torch.tensor(3, device="cuda"),
        "on the host": torch.randn(5),
    }
    tensors = locate_tensors(weights, writable=True)
    on_host = locate_tensors({name: value.cpu() for name, value in weights.items()}, writable=False)
    standin.reset()
    seen = [checksums.fingerprint_tensors(tensors)]
    assert checksums.sample_boxes(tensors) == checksums.sample_boxes(on_host)
    if not are_gpus_real():
        assert standin.counters()["to_pageable"] < 200
    assert checksums.fingerprint_tensors(tensors) == seen[0]

    for change in (
        lambda: weights["matrix"].neg_(),
        lambda: weights["matrix"].copy_(weights["matrix"].flip(0)),
        lambda: weights["unaligned"].view(torch.int16)[-1].bitwise_xor_(1),
        lambda: weights["scalar"].add_(2**62),
        lambda: weights["on the host"].zero_(),
    ):
        change()
        seen.append(checksums.fingerprint_tensors(tensors))
    assert len(set(seen)) == len(seen)


def main():
    dist.init_process_group("nccl")
    torch.cuda.set_device(dist.get_rank())
    mesh = init_device_mesh("cuda", (2,))
    check_host_copies()
    check_fingerprints_and_samples()
    check_fsdp_receivers(make_dense)
    check_fsdp_receivers(make_experts)
    check_tensor_parallel_receiver(mesh)
    check_adapter_only()
    check_merged_adapter()
    check_small_tensors_and_columns()
    check_memory_for_sglang()
    check_wrapped_names()
    check_refusals(mesh)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
