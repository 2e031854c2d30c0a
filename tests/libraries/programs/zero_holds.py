"""Kill trainings with DeepSpeed's ZeRO, and compare each with an undisturbed one.

As in `trainer_holds.py`, each start takes all trainings to their next failure.
"""

import functools
import os
import random
from contextlib import suppress

import deepspeed
import pytest
import released_entries
import tiny
import torch
import trainer_holds
from accelerate.state import AcceleratorState
from datasets import Dataset
from trainer_holds import RESTARTS, Failure, Training
from trl import SFTConfig, SFTTrainer
from trl.kernels import chunked_logprob
from with_transformers import ROWS, SETTINGS, make_lora_config

import runtime
from runtime.integrations.deepspeed import DeepSpeedState
from runtime.integrations.trainer_tensors import take_fingerprints

# The stand-in GPU has no NVTX, and the operator for shared memory would have to be compiled.
torch.cuda.nvtx.range_push = torch.cuda.nvtx.range_pop = lambda *_: 0
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
# torch has a product with a wider result only for real GPUs.
chunked_logprob._MM_OUT_DTYPE = False
# ZeRO-3 formats all parameters for a message that it never prints.
torch.set_printoptions(threshold=1, edgeitems=1)

SEED = os.environ.get("RUNTIME_TEST_SEED", "0")
STEPS = SETTINGS["max_steps"]
BF16 = {"bf16": {"enabled": True}}
# The first steps overflow, and later ones raise the scale again.
FP16 = {
    "fp16": {"enabled": True, "initial_scale_power": 19, "loss_scale_window": 2, "hysteresis": 1}
}
LOOPS = {
    "loop-1": (1, BF16 | {"data_types": {"grad_accum_dtype": "fp32"}}),
    "loop-2": (2, FP16),
    "loop-3": (3, BF16),
}


def draw_failing_steps(name):
    """Return a step for each restart. At least three steps follow the last."""
    return sorted(random.Random(SEED + name).sample(range(1, STEPS - 2), RESTARTS))


def configure_zero(stage):
    return {
        "stage": stage,
        "reduce_bucket_size": 10_000,
        "allgather_bucket_size": 10_000,
        "stage3_param_persistence_threshold": 40,
    }


# A loop


def make_engine(stage, precision, seed=0, order=list):
    torch.manual_seed(seed)
    model = torch.nn.Sequential(
        torch.nn.Linear(9, 9).requires_grad_(False),
        torch.nn.Linear(9, 9),
        torch.nn.Dropout(0.2),
        torch.nn.Linear(9, 9),
    )
    model.register_buffer("batches", torch.zeros(1))
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_accumulation_steps": 2,
        "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.1, "warmup_num_steps": 9}},
        "zero_optimization": configure_zero(stage),
    }
    adam = torch.optim.AdamW(order(list(model.parameters())))
    engine, *_ = deepspeed.initialize(model=model, optimizer=adam, config=config | precision)
    torch.manual_seed(seed + tiny.RANK)
    return engine


def train_on_batch(engine):
    batch = torch.randn(4, 9).to(engine.module[0].weight)
    engine.backward((engine(batch) - batch).float().square().mean())
    engine.step()
    engine.module.batches += 1


def describe_engine(engine):
    with deepspeed.zero.GatheredParameters(list(engine.parameters())):
        tensors = [tensor.tolist() for tensor in engine.module.state_dict().values()]
    loss_scale = engine.fp16_enabled() and engine.optimizer.loss_scale
    return tensors, engine.get_lr(), loss_scale, engine.skipped_steps


def advance_loop(name, start):
    # With another seed, no value is right unless it has been restored.
    engine = make_engine(*LOOPS[name], seed=start)
    state = {"engine": DeepSpeedState(engine), "random": runtime.RandomState()}
    checkpoints = runtime.CheckpointManager(name)
    with suppress(FileNotFoundError):
        checkpoints.restore(state)

    stops = [0, *draw_failing_steps(name), STEPS]
    assert engine.global_steps == stops[start]
    while engine.global_steps < stops[start + 1]:
        train_on_batch(engine)
        train_on_batch(engine)
        checkpoints.save(state, engine.global_steps, durable=False)

    if start == RESTARTS:
        undisturbed = make_engine(*LOOPS[name])
        while undisturbed.global_steps < STEPS:
            train_on_batch(undisturbed)
        assert describe_engine(engine) == describe_engine(undisturbed), name
        assert engine.bfloat16_enabled() or 0 < engine.skipped_steps < STEPS - 2


def list_restored_values(engine):
    moments = released_entries.list_moments(engine.optimizer.optimizer)
    return [*describe_engine(engine), engine.global_steps, *moments]


def check_released_entries():
    for name, settings in LOOPS.items():
        sample = f"deepspeed-{name}"
        if released_entries.IS_STORING:
            trained = make_engine(*settings)
            while trained.global_steps < trained.skipped_steps + 2:
                train_on_batch(trained)
            state = {"engine": DeepSpeedState(trained)}
            released_entries.store(sample, state, list_restored_values(trained))
        engine = make_engine(*settings, seed=1)
        read_values = functools.partial(list_restored_values, engine)
        released_entries.check_restore(sample, {"engine": DeepSpeedState(engine)}, read_values)


def check_padding_is_cleared():
    engine = make_engine(3, BF16)
    frozen = dict(engine.module[0].named_parameters())
    [master_weights] = engine.optimizer.fp32_partitioned_groups_flat
    tensors = [master_weights.detach(), *(each.ds_tensor for each in frozen.values())]
    expected = [tensor.tolist() for tensor in tensors]
    fingerprints = take_fingerprints(frozen)

    def spoil_padding():
        # Each parameter has an odd size, so its second partition ends with padding.
        if tiny.RANK == 1:
            for tensor in tensors:
                tensor[-1] = torch.nan

    spoil_padding()
    assert take_fingerprints(frozen) == fingerprints
    spoil_padding()
    DeepSpeedState(engine).state_dict()
    assert [tensor.tolist() for tensor in tensors] == expected


def check_gradients_are_noticed_without_a_call_of_step():
    for name, settings in LOOPS.items():
        engine = make_engine(*settings)
        state = {"engine": DeepSpeedState(engine)}
        batch = torch.randn(4, 9).to(engine.module[0].weight)
        engine.backward(engine(batch).float().mean())
        with pytest.raises(runtime.MisuseError, match="has accumulated gradients"):
            runtime.CheckpointManager(name).restore(state)


def check_second_partitions_are_renewed():
    """Call this last, since DeepSpeed gives the group of ZeRO++ to all later engines."""
    config = BF16 | {"zero_optimization": configure_zero(3) | {"zero_hpz_partition_size": 2}}
    saved, resumed = (make_engine(3, config, seed) for seed in (0, 1))
    DeepSpeedState(resumed).load_state_dict(DeepSpeedState(saved).state_dict())
    batch = torch.randn(4, 9).to(saved.module[0].weight)
    saved.eval()
    resumed.eval()
    with torch.no_grad():
        assert torch.equal(resumed(batch), saved(batch))


def check_refusals():
    def restore(engine):
        runtime.CheckpointManager("loop-3").restore({"engine": DeepSpeedState(engine)})

    with pytest.raises(runtime.CheckpointError, match=r"parameter_0=1\.weight"):
        restore(make_engine(3, BF16, order=reversed))
    engine = make_engine(2, BF16)
    with pytest.raises(runtime.CheckpointError, match="stage=3, but has 2 here"):
        restore(engine)
    entry = DeepSpeedState(engine)
    saved = entry.state_dict()
    saved["layout"] = saved["layout"] | {"world_size": 4}
    checkpoints = runtime.CheckpointManager("four-ranks")
    checkpoints.save({"engine": saved}, 0).committed.result()
    with pytest.raises(runtime.CheckpointError, match="world_size=4, but has 2 here"):
        checkpoints.restore({"engine": entry})

    if tiny.RANK == 0:
        with pytest.raises(runtime.MisuseError, match="save_16bit_model"):
            runtime.CheckpointManager("lora-3/_held").export(
                "model", key="engine", step=draw_failing_steps("lora-3")[-1]
            )

    train_on_batch(engine)
    with pytest.raises(runtime.MisuseError, match="has accumulated gradients"):
        entry.state_dict()

    engine = make_engine(3, BF16)
    for model in (engine, list(engine.parameters())):
        with pytest.raises(runtime.MisuseError, match="only a placeholder"):
            runtime.CheckpointManager("empty").save({"model": model}, 0)

    # Real offloading needs a compiled operator.
    nvme = deepspeed.runtime.zero.offload_config.DeepSpeedZeroOffloadParamConfig(device="nvme")
    engine._config.zero_config.offload_param = nvme
    with pytest.raises(runtime.MisuseError, match="offloading to NVMe"):
        DeepSpeedState(engine)


# SFTTrainer


def make_sft_trainer(stage, has_adapter, folder):
    AcceleratorState._reset_state(reset_partial_state=True)
    config = {
        "train_micro_batch_size_per_gpu": "auto",
        "gradient_accumulation_steps": "auto",
        "bf16": {"enabled": "auto"},
        "zero_optimization": configure_zero(stage),
    }
    settings = SETTINGS | {"bf16": True, "gradient_checkpointing": False}
    return SFTTrainer(
        tiny.make_model(),
        SFTConfig(folder, deepspeed=config, **settings),
        train_dataset=Dataset.from_dict({"text": tiny.make_texts(ROWS)}),
        processing_class=tiny.make_tokenizer(),
        peft_config=make_lora_config() if has_adapter else None,
    )


def check_on_gpus():
    for name in LOOPS:
        advance_loop(name, runtime.current_worker().actor_info.restart_count)

    trainings = {}
    for stage in (2, 3):
        for has_adapter in (False, True):
            name = f"lora-{stage}" if has_adapter else f"sft-{stage}"
            failures = [Failure("on_substep_end", step, step) for step in draw_failing_steps(name)]
            make = functools.partial(make_sft_trainer, stage, has_adapter)
            trainings[name] = Training(make, 1, failures)
    trainer_holds.advance_all(trainings)

    assert runtime.CheckpointManager("lora-3/_held").restore()["engine"]["untrained"] == {}
    with pytest.raises(runtime.MisuseError, match="DeepSpeed without ZeRO: leave out hold_steps"):
        trainer_holds.train(make_sft_trainer(0, False, "sft-0"))
    check_refusals()
    check_released_entries()
    check_padding_is_cleared()
    check_gradients_are_noticed_without_a_call_of_step()
    check_second_partitions_are_renewed()
