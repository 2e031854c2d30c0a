"""Send adapters alone, between models of real peft, and compare logits or expect a refusal.

This runs in the job of `architectures.py`. Each of its two ranks is a sender, and also a replica.
"""

import itertools
import logging
import sys
from contextlib import contextmanager
from unittest import TestCase

import peft
import pytest
import tiny
import torch
import torch.distributed as dist
import transformers
from architectures import SIZES, add_lora, assert_logits, build, compute_logits, train_one_step
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

import runtime
from runtime.weights.peft.adapters import locate_adapter

NAMES = (f"adapter-{number}" for number in itertools.count())
OTHER_BASE = "belongs to another base model"


def make_trainer(base=None, seed=1, **options):
    """Return a model whose adapter is not zero, as after some training."""
    model = add_lora(base or build("llama"), **options)
    fill_adapter(model, seed)
    return model


def make_engine(base=None, **options):
    return add_lora(base or build("llama"), **options)


@torch.no_grad()
def fill_adapter(model, seed):
    torch.manual_seed(seed)
    for name, parameter in model.named_parameters():
        if ".lora_" in name:
            parameter.normal_(std=0.1)


def assert_same_logits(engine, trainer):
    assert_logits(engine, "llama", compute_logits(trainer, "llama"))


def assert_same_adapter(engine, trainer):
    received = peft.get_peft_model_state_dict(engine)
    torch.testing.assert_close(received, peft.get_peft_model_state_dict(trainer), atol=0, rtol=0)


@contextmanager
def receiving(engine):
    """Yield the receiver of a new name. It must not warn, and must need no second attempt."""
    with (
        runtime.WeightReceiver(next(NAMES), engine, replica=[tiny.RANK]) as receiver,
        TestCase().assertNoLogs("runtime", logging.WARNING),
        TestCase().assertNoLogs("runtime.weights.receive.update", logging.INFO),
    ):
        yield receiver


def deliver(trainer, receiver, version=1, adapter_only=True, **options):
    """Publish one version with a new sender, and fetch it."""
    with runtime.WeightSender(
        receiver.name, trainer, adapter_only=adapter_only, **options
    ) as sender:
        sender.publish(version)
        dist.barrier()
        try:
            assert receiver.update(timeout=60) == version
        finally:
            dist.barrier()
            sender.release()


def send(trainer, engine, **options):
    with receiving(engine) as receiver:
        deliver(trainer, receiver, **options)


def assert_refused(trainer, engine, reason):
    """Assert that the receiver refuses the adapter, and that its model stays as it is."""
    before = compute_logits(engine, "llama")
    with receiving(engine) as receiver:
        with pytest.raises(runtime.MisuseError, match=reason):
            deliver(trainer, receiver)
        assert receiver.version is None
    assert compute_logits(engine, "llama").equal(before)


def check_senders_refuse_by_name():
    def refuse(model, reason):
        with pytest.raises(runtime.MisuseError, match=reason):
            locate_adapter(model)

    refuse(make_engine(modules_to_save=["lm_head"]), "'lm_head' is in modules_to_save")
    refuse(make_engine(trainable_token_indices=[3]), "embed_tokens' .* has trainable tokens")
    refuse(make_engine(target_modules=["embed_tokens"]), "embed_tokens' .* on an embedding")
    refuse(make_engine(use_dora=True), "q_proj' .* use_dora")
    refuse(make_engine(build("qwen2"), lora_bias=True), "q_proj' .* lora_bias")
    refuse(make_engine(build("qwen2"), bias="all"), r"q_proj\.bias' is trained too")
    refuse(make_engine(build("mixtral"), target_modules=[]), "experts' has an adapter on experts")
    refuse(build("llama"), "has no active LoRA adapter")

    model = make_engine()
    model.lm_head.requires_grad_(True)
    refuse(model, r"'lm_head\.weight' is trained too")

    model = make_engine()
    with model.disable_adapter():
        refuse(model, "q_proj' has a merged or disabled adapter")
    model.merge_adapter()
    refuse(model, "q_proj' has a merged or disabled adapter")

    model = make_engine()
    model.add_adapter("second", peft.LoraConfig(target_modules=["v_proj"]))
    model.base_model.set_adapter(["default", "second"])
    refuse(model, "v_proj' has several active adapters")

    ia3 = peft.IA3Config(target_modules=["k_proj"], feedforward_modules=[])
    refuse(peft.get_peft_model(build("llama"), ia3), "k_proj' has another kind of adapter")
    prompt = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    refuse(peft.get_peft_model(build("llama"), prompt), "has no active LoRA adapter")

    with pytest.raises(runtime.MisuseError, match="not both"):
        runtime.WeightSender("both", model, adapter_only=True, merge_lora=True)
    with pytest.raises(runtime.MisuseError, match="takes the model that peft has adapted"):
        runtime.WeightSender("dict", model.state_dict(), adapter_only=True)


def check_receivers_refuse_another_config():
    trainer = make_trainer(lora_alpha=6)
    assert_refused(trainer, make_engine(lora_alpha=3), "scaling 1 here, but .* scaling 2 in")
    assert_refused(trainer, make_engine(r=4, lora_alpha=8), "rank 4 .* here, but .* rank 3")
    assert_refused(trainer, make_engine(lora_alpha=6, use_rslora=True), "scaling 3.46")
    assert_refused(trainer, build("llama"), "q_proj' has no adapter here")

    fewer_layers = make_trainer(lora_alpha=6, target_modules=["q_proj"])
    assert_refused(trainer, fewer_layers, "k_proj' has no adapter here")
    assert_refused(fewer_layers, trainer, "k_proj' has .* but no adapter in the senders")

    with pytest.raises(runtime.MisuseError, match="give the receiver a peft model"):
        send(trainer, make_engine(lora_alpha=6).state_dict())


def check_receivers_refuse_another_base():
    def build_deep():
        """Return a Llama of 16 layers, in which every ninth weight is a norm."""
        torch.manual_seed(0)
        config = transformers.LlamaConfig(**SIZES | {"num_hidden_layers": 16})
        return transformers.LlamaForCausalLM(config)

    assert_refused(make_trainer(build("llama", seed=1)), make_engine(), OTHER_BASE)

    resized = build("llama")
    resized.resize_token_embeddings(60, mean_resizing=False)
    assert_refused(make_trainer(resized), make_engine(), OTHER_BASE)

    one_layer = {"target_modules": ["q_proj"], "layers_to_transform": [2]}
    engine = make_engine(build_deep(), **one_layer)
    trained_before = make_trainer(build_deep(), target_modules=["v_proj"]).merge_and_unload()
    assert_refused(make_trainer(trained_before, **one_layer), engine, OTHER_BASE)
    pissa = make_trainer(build_deep(), init_lora_weights="pissa", **one_layer)
    assert_refused(pissa, engine, OTHER_BASE)


def check_the_base_may_have_another_dtype():
    for sent, received in itertools.permutations([torch.float32, torch.bfloat16, torch.float16], 2):
        trainer = make_trainer(build("llama").to(sent))
        engine = make_engine(build("llama").to(received))
        send(trainer, engine)
        assert_same_adapter(engine, trainer)


def check_scalings_and_names_of_adapters():
    patterns = {"rank_pattern": {"q_proj": 5}, "alpha_pattern": {"v_proj": 20}}
    for options in ({"use_rslora": True}, patterns):
        trainer = make_trainer(**options)
        engine = make_engine(**options)
        send(trainer, engine)
        assert_same_logits(engine, trainer)

    def make_config():
        return peft.LoraConfig(r=3, target_modules="all-linear")

    trainer = make_trainer()
    engine = peft.get_peft_model(build("llama"), make_config(), adapter_name="policy")
    engine.add_adapter("reference", make_config())
    send(trainer, engine)
    assert_same_logits(engine, trainer)
    engine.set_adapter("reference")
    assert_same_logits(engine, build("llama"))

    # The `add_adapter` of transformers puts no wrapper around the model.
    unwrapped = build("llama")
    unwrapped.add_adapter(make_config())
    send(trainer, unwrapped)
    assert_same_logits(unwrapped, trainer)
    engine = make_engine()
    send(unwrapped, engine)
    assert_same_logits(engine, trainer)


def check_wrappers():
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))

    def compile_lazily(model):
        return torch.compile(model, backend="eager")

    def checkpoint_layer(model):
        layers = model.get_base_model().model.layers
        layers[0] = checkpoint_wrapper(layers[0])
        return model

    def shard_root(model):
        return fully_shard(model, mesh=mesh)

    def shard_checkpointed_layer(model):
        [layer] = checkpoint_layer(model).get_base_model().model.layers
        fully_shard(layer, mesh=mesh, reshard_after_forward=False)
        return shard_root(model)

    def shard_each_matrix(model):
        for name, module in model.named_modules():
            if name.endswith(("q_proj.lora_A.default", "q_proj.lora_B.default")):
                fully_shard(module, mesh=mesh, reshard_after_forward=False)
        return shard_root(model)

    expected = compute_logits(make_trainer(), "llama")
    wrappers = [DistributedDataParallel, compile_lazily, checkpoint_layer]
    for wrap in (*wrappers, shard_root, shard_checkpointed_layer, shard_each_matrix):
        wrapped = make_engine()
        with receiving(wrap(wrapped)) as receiver:
            # A forward leaves the parameters of FSDP2 gathered, and those must not be written.
            for version in (2, 1):
                compute_logits(wrapped, "llama")
                deliver(make_trainer(seed=version), receiver, version)
        assert_logits(wrapped, "llama", expected)

        engine = make_engine()
        send(wrap(make_trainer()), engine)
        assert_logits(engine, "llama", expected)


def check_one_receiver_follows_changing_senders():
    engine = make_engine()
    adapter_bytes = sum(weight.nbytes for weight in engine.parameters() if weight.requires_grad)
    model_bytes = sum(weight.nbytes for weight in engine.parameters())
    with receiving(engine) as receiver:
        # The version goes back, and then comes a second time with other values.
        for seed, version in enumerate([5, 3, 3]):
            trainer = make_trainer(seed=seed)
            deliver(trainer, receiver, version)
            assert_same_logits(engine, trainer)
            assert receiver.received_bytes == adapter_bytes

        with pytest.raises(runtime.MisuseError, match="same LoraConfig"):
            deliver(make_trainer(lora_alpha=1), receiver, 4)
        assert receiver.version == 3
        assert_same_logits(engine, trainer)

        for seed in (1, 2):
            trainer = make_trainer(build("llama", seed))
            with pytest.raises(runtime.MisuseError, match=OTHER_BASE):
                deliver(trainer, receiver, 5)
            deliver(trainer, receiver, 6, adapter_only=False)
            assert receiver.received_bytes == model_bytes
            fill_adapter(trainer, seed=7)
            deliver(trainer, receiver, 7)
            assert receiver.received_bytes == adapter_bytes
            assert_same_logits(engine, trainer)


def check_peer_replicas():
    """Let rank 1 fetch from rank 0's model, as a restarted engine does while no sender serves."""

    def fetch_from_peer_replica(engine):
        with (
            receiving(engine) as receiver,
            runtime.WeightSender(receiver.name, trainer, adapter_only=True) as sender,
        ):
            sender.publish(1)
            if tiny.RANK == 0:
                receiver.update()
            dist.barrier()
            sender.release()
            dist.barrier()
            try:
                assert receiver.update(timeout=20) == 1
            finally:
                dist.barrier()

    trainer = make_trainer()
    engine = make_engine()
    fetch_from_peer_replica(engine)
    assert_same_logits(engine, trainer)

    if tiny.RANK == 0:
        fetch_from_peer_replica(make_engine())
    else:
        with pytest.raises(runtime.MisuseError, match=OTHER_BASE):
            fetch_from_peer_replica(make_engine(build("llama", seed=1)))


def check_quantized_bases():
    """Run this last, since it brings back torchao, which `main.py` hides."""
    del sys.modules["torchao"]
    transformers.utils.is_torchao_available.cache_clear()
    from torchao.quantization import Int8WeightOnlyConfig, quantize_

    def quantize(model):
        quantize_(model, Int8WeightOnlyConfig(), lambda _, name: name.endswith(".base_layer"))
        return model

    plain = make_trainer()
    quantized = quantize(make_trainer())
    engine = make_engine()
    send(quantized, engine)
    assert_same_logits(engine, plain)
    assert_refused(quantized, make_engine(build("llama", seed=1)), OTHER_BASE)

    engine = quantize(make_engine())
    with receiving(engine) as receiver:
        deliver(plain, receiver)
        assert_same_logits(engine, quantized)
        with pytest.raises(runtime.MisuseError, match="is quantized"):
            deliver(plain, receiver, 2, adapter_only=False)
        fill_adapter(quantized, seed=3)
        deliver(quantized, receiver, 3)
        assert_same_logits(engine, quantized)

    # A merged adapter has changed only the weights that are quantized.
    merged = make_trainer().merge_and_unload()
    merged.save_pretrained("merged")
    dist.barrier()  # Only rank 0 writes.
    config = transformers.TorchAoConfig(Int8WeightOnlyConfig())
    trainer = make_trainer(type(merged).from_pretrained("merged", quantization_config=config))
    assert_refused(trainer, make_engine(), OTHER_BASE)
    send(trainer, make_engine(merged))


def check_bfloat16_keeps_a_young_adapter():
    """After the first step, an engine is as close to a trainer in mixed precision as before it."""

    def compute_log_probs(model):
        return compute_logits(model, "llama").float().log_softmax(dim=-1)

    def measure_gap(model):
        return (compute_log_probs(model) - compute_log_probs(trainer)).abs().mean()

    # FSDP2 keeps the weights in float32, and casts them for each forward.
    trainer = add_lora(build("llama"))
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(trainer, mesh=mesh, mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))
    optimizer = torch.optim.AdamW(trainer.parameters(), lr=1e-4)
    engine = make_engine()
    for parameter in engine.parameters():
        parameter.data = parameter.data.bfloat16()  # The buffers stay, as in `from_pretrained`.

    with receiving(engine) as receiver:
        deliver(trainer, receiver, 0, dtype=torch.bfloat16)
        gap_before = measure_gap(engine)
        train_one_step({"model": trainer, "optimizer": optimizer}, "llama")
        assert measure_gap(engine) > gap_before
        deliver(trainer, receiver, 1, dtype=torch.bfloat16)
        assert measure_gap(engine) <= gap_before
