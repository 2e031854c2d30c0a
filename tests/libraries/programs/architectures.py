"""Train tiny models of six architectures with FSDP2, and compare logits after each kind of move.

This runs as a job of two ranks. Each rank is a trainer, and also an engine with a whole model.
"""

import copy
import logging
import warnings
from contextlib import chdir, contextmanager
from pathlib import Path
from unittest import TestCase

import peft
import pytest
import safetensors.torch
import tiny
import torch
import torch.distributed as dist
import transformers
from torch.distributed.checkpoint.state_dict import get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from with_transformers import SETTINGS

import runtime
from runtime import cli
from runtime.base.tensors.file_names import FileNameConverter
from runtime.integrations.transformers import RuntimeTrainerCallback

warnings.simplefilter("ignore")  # peft has many remarks.
dist.init_process_group("gloo")

TOKENS = torch.arange(1, 13)[None]
IMAGE_TOKEN = 50
# The odd sizes give the ranks shards of different lengths.
SIZES = {
    "vocab_size": 51,
    "hidden_size": 32,
    "intermediate_size": 37,
    "num_hidden_layers": 1,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "initializer_range": 0.2,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16}
OPTIONS = {
    "llama": {},
    "qwen2": {"tie_word_embeddings": True},
    "gpt2": {},
    "mixtral": {"num_local_experts": 4},
    "glm4_moe": EXPERTS | {"n_routed_experts": 4, "first_k_dense_replace": 0, "head_dim": 8},
    "llava": {},
}
# Without an adapter, tests/sweep covers what differs between architectures. These add FSDP2, with
# tied weights and with experts.
KINDS_WITHOUT_LORA = ("qwen2", "mixtral")


def build(kind, seed=0):
    torch.manual_seed(seed)
    if kind == "llava":
        vision = SIZES | {"model_type": "clip_vision_model", "image_size": 8, "patch_size": 4}
        config = transformers.LlavaConfig(
            text_config=SIZES | {"model_type": "llama"},
            vision_config=vision,
            image_token_index=IMAGE_TOKEN,
            vision_feature_layer=-1,
        )
        return transformers.LlavaForConditionalGeneration(config).eval()
    # The default for experts needs rows whose length is a multiple of 16 bytes.
    sizes = SIZES | {"intermediate_size": 48} if "moe" in kind or kind == "mixtral" else SIZES
    config = transformers.AutoConfig.for_model(kind, **sizes | OPTIONS[kind])
    return transformers.AutoModelForCausalLM.from_config(config).eval()


def make_inputs(kind):
    if kind != "llava":
        return {"input_ids": TOKENS}
    return {
        "input_ids": torch.cat([torch.full((1, 4), IMAGE_TOKEN), TOKENS], dim=1),
        "pixel_values": torch.linspace(-1, 1, 3 * 8 * 8).view(1, 3, 8, 8),
    }


@torch.no_grad()
def compute_logits(model, kind):
    return model(**make_inputs(kind)).logits


def assert_logits(model, kind, expected):
    torch.testing.assert_close(compute_logits(model, kind), expected, atol=1e-4, rtol=1e-4)


def add_lora(model, **options):
    experts = [name for name, tensor in model.named_parameters() if tensor.ndim == 3]
    settings = {"r": 3, "target_modules": "all-linear", "target_parameters": experts or None}
    return peft.get_peft_model(model, peft.LoraConfig(**settings | options)).eval()


def make_trainer(kind, mesh, has_lora, **options):
    model = add_lora(build(kind), **options) if has_lora else build(kind)
    fully_shard(model, mesh=mesh)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return {"model": model, "optimizer": torch.optim.AdamW(trained, lr=0.02)}


def train_one_step(state, kind):
    inputs = make_inputs(kind)
    state["model"](**inputs, labels=inputs["input_ids"]).loss.backward()
    state["optimizer"].step()
    state["optimizer"].zero_grad()
    return compute_logits(state["model"], kind)


def send(name, trainer, engine, **options):
    with runtime.WeightSender(name, trainer, **options) as sender:
        sender.publish(1)
        with runtime.WeightReceiver(name, engine, replica=[tiny.RANK]) as receiver:
            assert receiver.update() == 1
        dist.barrier()
        sender.release()


def load_export(kind, model, has_lora):
    if not has_lora:
        model.config.save_pretrained("base")
        options = ["--key", "model", "--config", "base"]
        assert not cli.main(["ckpt", "export", "saves", "export/", *options])
        return type(build(kind)).from_pretrained("export")
    model.peft_config["default"].save_pretrained("export")
    output = "export/adapter_model.safetensors"
    assert not cli.main(["ckpt", "export", "saves", output, "--key", "adapter"])
    return peft.PeftModel.from_pretrained(build(kind), "export")


def check_adapter_alone(name, kind, mesh, trainer):
    """Send only the adapter. One on experts is refused, and one on their attention is sent."""
    options = {}
    if trainer.peft_config["default"].target_parameters:
        with pytest.raises(runtime.MisuseError, match="has an adapter on experts"):
            send(name, trainer, None, adapter_only=True)
        options = {"target_modules": ["q_proj", "o_proj"], "target_parameters": None}
        state = make_trainer(kind, mesh, has_lora=True, **options)
        train_one_step(state, kind)
        trainer = state["model"]

    trained = compute_logits(trainer, kind)
    engine = add_lora(build(kind), **options)
    assert (trained - compute_logits(engine, kind)).abs().max() > 0.01
    send(name, trainer, engine, adapter_only=True)
    assert_logits(engine, kind, trained)


def check_architecture(name, kind, mesh, has_lora):
    state = make_trainer(kind, mesh, has_lora)
    model = state["model"]
    trained = train_one_step(state, kind)
    assert (trained - compute_logits(build(kind), kind)).abs().max() > 0.01

    engine = build(kind, seed=1)
    send(name, model, engine, merge_lora=has_lora)
    assert_logits(engine, kind, trained)
    assert compute_logits(model, kind).equal(trained)
    if has_lora:
        check_adapter_alone(f"{name}-alone", kind, mesh, model)

    adapter = {"adapter": peft.get_peft_model_state_dict(model)} if has_lora else {}
    checkpoints = runtime.CheckpointManager("saves")
    checkpoints.save(state | adapter, 1).committed.result()
    resumed = checkpoints.restore(make_trainer(kind, mesh, has_lora))
    assert train_one_step(resumed, kind).equal(train_one_step(state, kind))

    if tiny.RANK == 0:
        assert_logits(load_export(kind, model, has_lora), kind, trained)


@contextmanager
def work_on(name):
    Path(name).mkdir(exist_ok=True)
    print("checking", name, flush=True)
    with chdir(name):
        yield


def check_architectures():
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for kinds, has_lora in ((KINDS_WITHOUT_LORA, False), (OPTIONS, True)):
        for kind in kinds:
            name = f"{kind}-lora" if has_lora else kind
            with work_on(name), TestCase().assertNoLogs("runtime", logging.WARNING):
                check_architecture(name, kind, mesh, has_lora)


def check_vllm_gets_the_tensors_of_the_files():
    """Convert tensor by tensor, as if each came in a batch of its own."""
    models = {kind: build(kind) for kind in OPTIONS}
    # The files of this model have one tensor for three of those in memory.
    fusing = transformers.AutoConfig.for_model("nomic_bert", **SIZES)
    models["nomic_bert"] = transformers.AutoModel.from_config(fusing)
    for kind, model in models.items():
        model.save_pretrained(f"files/{kind}")  # Only rank 0 writes.
        dist.barrier()
        in_files = safetensors.torch.load_file(f"files/{kind}/model.safetensors")
        # The published files of LLaVA, and so vLLM, have a prefix that a new model does not save.
        in_files = {
            name.replace("vision_tower.", "vision_tower.vision_model."): tensor
            for name, tensor in in_files.items()
        }
        converter = FileNameConverter(model.config)
        for published in (model.state_dict(), in_files):
            converted = {}
            for item in published.items():
                converted |= converter.convert([item])
            assert converter.flush() == []
            assert converter.list_missing(set(converted)) == []
            if model.config.tie_word_embeddings:
                converted.pop("lm_head.weight", None)
            torch.testing.assert_close(converted, in_files, atol=0, rtol=0)

    converter = FileNameConverter(models["glm4_moe"].config)
    without_buffers = dict(converter.convert(list(models["glm4_moe"].named_parameters())))
    (missing,) = converter.list_missing(set(without_buffers))
    assert missing.endswith("e_score_correction_bias")
    with_unknown_name = {*without_buffers, "value_head.weight"}
    assert converter.list_missing(with_unknown_name) == [missing]
    assert converter.list_unknown(with_unknown_name) == ["value_head.weight"]

    own_code = transformers.PretrainedConfig(architectures=["ModelWithOwnCode"])
    assert FileNameConverter(own_code).in_files == {}

    router = ("model.layers.0.mlp.gate.weight", models["mixtral"].model.layers[0].mlp.gate.weight)
    converter = FileNameConverter(models["mixtral"].config)
    assert converter.convert([router]) == []
    assert [name for name, _ in converter.flush()] == [
        "model.layers.0.block_sparse_moe.gate.weight"
    ]


def check_kinds_of_lora():
    """Merge what peft adds beside adapters of linear layers, or refuse it."""
    extras = {"target_modules": ["embed_tokens", "q_proj"], "modules_to_save": ["lm_head"]}
    model = add_lora(build("llama"), init_lora_weights=False, use_rslora=True, **extras)
    model.lm_head.modules_to_save["default"].weight.data *= 2
    expected = compute_logits(model, "llama")
    for name in ("unmerged", "merged"):
        engine = build("llama", seed=1)
        send(name, torch.compile(model, backend="eager"), engine, merge_lora=True)
        assert_logits(engine, "llama", expected)
        model.merge_adapter()

    tying = {"target_modules": ["embed_tokens"], "ensure_weight_tying": True}
    tied = add_lora(build("qwen2"), init_lora_weights=False, **tying)
    engine = build("qwen2", seed=1)
    send("tied", tied, engine, merge_lora=True)
    assert_logits(engine, "qwen2", compute_logits(tied, "qwen2"))

    config = peft.LoraConfig(target_modules=["q_proj"], init_lora_weights=False)
    mixed = peft.get_peft_model(build("llama"), config, mixed=True)
    mixed.add_adapter("second", copy.deepcopy(config))
    mixed.set_adapter(["default", "second"])
    engine = build("llama", seed=1)
    send("mixed", mixed, engine, merge_lora=True)
    assert_logits(engine, "llama", compute_logits(mixed, "llama"))

    with pytest.raises(runtime.MisuseError, match=r"WeightSender\(merge_lora=True\)"):
        send("forgotten", add_lora(build("llama")), build("llama"))
    with pytest.raises(runtime.MisuseError, match="use_dora"):
        send("dora", add_lora(build("llama"), use_dora=True), None, merge_lora=True)
    with pytest.raises(runtime.MisuseError, match="has no peft adapter"):
        send("plain", build("llama"), None, merge_lora=True)


def check_publish_takes_new_tensors():
    received = {"weight": torch.zeros(3)}
    sender = runtime.WeightSender("copies", {"weight": torch.zeros(3)})
    receiver = runtime.WeightReceiver("copies", received, replica=[tiny.RANK])
    for version, tensors in enumerate([{"weight": torch.ones(3)}, None]):
        received["weight"].zero_()
        sender.publish(version, tensors=tensors)
        dist.barrier()
        assert receiver.update() == version
        assert received["weight"].equal(torch.ones(3))
        dist.barrier()


def check_routers_stay_in_float32():
    trainer = build("glm4_moe")
    trainer.save_pretrained("model")  # Only rank 0 writes.
    dist.barrier()
    engine = type(trainer).from_pretrained("model", dtype=torch.bfloat16)
    expected = copy.deepcopy(engine.state_dict())
    assert {tensor.dtype for tensor in expected.values()} == {torch.float32, torch.bfloat16}
    send("routers", trainer, engine, dtype=torch.bfloat16)
    torch.testing.assert_close(engine.state_dict(), expected, atol=0, rtol=0)


def check_exports_keep_the_routers():
    model = build("glm4_moe")
    config = model.config
    router = model.model.layers[0].mlp.gate
    router.e_score_correction_bias.uniform_(6.8, 7.1)
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    checkpoints = runtime.CheckpointManager("routers")
    checkpoints.save({"module": model, "dict": get_model_state_dict(model)}, 1)
    if dist.get_rank() == 0:
        checkpoints.export("module", key="module", dtype=torch.bfloat16)
        config.save_pretrained("dict")
        checkpoints.export("dict/model.safetensors", key="dict", dtype=torch.bfloat16)
    dist.barrier()
    for key in ("module", "dict"):
        exported = safetensors.torch.load_file(f"{key}/model.safetensors")
        loaded = transformers.AutoModelForCausalLM.from_pretrained(key, dtype=torch.bfloat16)
        names = exported.keys() & loaded.state_dict().keys()
        assert all(exported[name].dtype == loaded.state_dict()[name].dtype for name in names)
        assert all(exported[name].equal(loaded.state_dict()[name]) for name in names)
        bias = exported["model.layers.0.mlp.gate.e_score_correction_bias"]
        assert bias.equal(router.e_score_correction_bias)


def check_trainer_resumes_experts():
    """Trainer saves the experts under other names than it loads."""

    def train(folder, resume=None, **settings):
        settings = SETTINGS | {"max_steps": 4, "save_strategy": "steps", "save_steps": 2} | settings
        rows = [{"input_ids": TOKENS[0], "labels": TOKENS[0]}] * 32
        trainer = transformers.Trainer(
            build("mixtral"),
            transformers.TrainingArguments(folder, **settings),
            train_dataset=rows,
            eval_dataset=rows[:4],
            callbacks=[RuntimeTrainerCallback()],
        )
        trainer.train(resume_from_checkpoint=resume)
        return compute_logits(trainer.model.eval(), "mixtral")

    expected = train("whole")
    assert train("elsewhere", resume="whole/checkpoint-2").equal(expected)

    # The loss falls, so the first checkpoint has the highest.
    highest_loss = {"metric_for_best_model": "loss", "greater_is_better": True}
    evaluating = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True}
    best = train("best", **evaluating | highest_loss)
    saved = transformers.AutoModelForCausalLM.from_pretrained("best/checkpoint-2")
    assert_logits(saved, "mixtral", best)
