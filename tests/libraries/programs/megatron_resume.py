"""Check Megatron's entries on four ranks. The argument is a seed.

The first attempt trains each case undisturbed, then again up to a random step, and is killed. The
second resumes each case from memory. Imports take most of the time, so all cases share one job.
"""

import functools
import os
import random
import signal
import sys
from dataclasses import dataclass, replace

import pytest
import released_entries
import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallelConfig
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.tensor_parallel.random import get_cuda_rng_tracker

import gpt
from counting import make_batch
from llama_names import describe_as_llama
from runtime import CheckpointError, CheckpointManager, MisuseError
from runtime.integrations.megatron import (
    MegatronModelState,
    MegatronOptimizerState,
    MegatronRandomState,
)
from tests.support.gpus import are_gpus_real

STEPS_AFTER_KILL = 3


@dataclass(frozen=True)
class Case:
    layers: int = 1
    tensor: int = 1
    pipeline: int = 1
    virtual: int | None = None
    order: str = "tp-cp-ep-dp-pp"
    dtype: torch.dtype = torch.bfloat16
    is_distributed: bool = True
    overlaps: bool = False


CASES = {
    "tensor": Case(tensor=2),
    "pipeline": Case(layers=2, pipeline=2, dtype=torch.float16, is_distributed=False),
    # Megatron chains two optimizers here: one for the first chunk, and one for the rest.
    "virtual": Case(layers=4, pipeline=2, virtual=2, overlaps=True),
}


class Training:
    def __init__(self, case, seed=0):
        parallel_state.destroy_model_parallel()
        parallel_state.initialize_model_parallel(
            case.tensor,
            case.pipeline,
            case.virtual,
            order=case.order,
            create_gloo_process_groups=False,
        )
        gpt.LLAMA.num_hidden_layers = case.layers
        gpt.MICRO_BATCH_SIZE = 4 if case.virtual else 8
        config = gpt.make_config(case.dtype, virtual_pipeline_model_parallel_size=case.virtual)
        ddp_config = DistributedDataParallelConfig(
            use_distributed_optimizer=case.is_distributed,
            grad_reduce_in_fp32=True,
            overlap_grad_reduce=case.overlaps,
            overlap_param_gather=case.overlaps,
            bucket_size=2000,
        )
        self.chunks = gpt.build_chunks(config, ddp_config, seed)
        optimizer_config = OptimizerConfig(
            lr=0.01,
            min_lr=0.0,
            bf16=config.bf16,
            fp16=config.fp16,
            params_dtype=case.dtype,
            initial_loss_scale=4,
            loss_scale_window=2,
            use_distributed_optimizer=case.is_distributed,
            overlap_param_gather=case.overlaps,
            overlap_param_gather_with_optimizer_step=bool(case.virtual),
        )
        self.optimizer = get_megatron_optimizer(
            optimizer_config, self.chunks, use_gloo_process_groups=False
        )
        config.grad_scale_func = self.optimizer.scale_loss
        if case.virtual:
            config.no_sync_func = [chunk.no_sync for chunk in self.chunks]
        self.scheduler = OptimizerParamScheduler(
            self.optimizer,
            init_lr=0.001,
            max_lr=0.01,
            min_lr=0.0,
            lr_warmup_steps=2,
            lr_decay_steps=10,
            lr_decay_style="linear",
            start_wd=0.0,
            end_wd=0.1,
            wd_incr_steps=10,
            wd_incr_style="linear",
        )
        self.state = {
            "model": MegatronModelState(self.chunks),
            "optimizer": MegatronOptimizerState(self.optimizer, self.scheduler),
            "random": MegatronRandomState(),
            "step": 0,
        }

    def step(self):
        """Train one step, and return its loss and the loss scale."""
        self.state["step"] += 1
        self.optimizer.zero_grad()
        loss = gpt.run_batch(self.chunks, make_batch(self.state["step"]), train=True)
        has_updated, *_ = self.optimizer.step()
        assert has_updated
        self.scheduler.step(1)
        return loss, self.optimizer.get_loss_scale().item()

    def evaluate(self):
        return gpt.run_batch(self.chunks, make_batch(0), train=False)

    def copy_weights(self):
        self.state["model"].state_dict()  # This waits for an overlapped gather.
        return [weight.detach().cpu() for chunk in self.chunks for weight in chunk.parameters()]

    def list_restored_values(self):
        values = [*self.copy_weights(), self.scheduler.num_steps, self.optimizer.get_loss_scale()]
        for optimizer in self.optimizer.chained_optimizers:
            values += optimizer.get_parameters()
            values += released_entries.list_moments(optimizer.optimizer)
        return [*values, *get_cuda_rng_tracker().get_states().values()]

    def finish(self):
        """Return the losses of some more steps, and the weights after them."""
        losses = [self.step() for _ in range(STEPS_AFTER_KILL)]
        return losses, self.copy_weights()


def assert_same_bits(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def train_until_kill(name, last_step):
    undisturbed = Training(CASES[name])
    for _ in range(last_step):
        undisturbed.step()
    torch.save(undisturbed.finish(), f"{name}-{dist.get_rank()}.pt")

    training = Training(CASES[name])
    checkpoints = CheckpointManager(name)
    for step in range(1, last_step + 1):
        training.step()
        checkpoints.save(training.state, step, durable=False)


def check_resume(name, last_step):
    training = Training(CASES[name], seed=1)
    CheckpointManager(name).restore(training.state)
    assert training.state["step"] == last_step
    assert_same_bits(training.finish(), torch.load(f"{name}-{dist.get_rank()}.pt"))


def check_released_entries():
    """Call this last, since it shrinks the model to keep the sample small."""
    if are_gpus_real():
        return  # The sample has the states of the stand-in's generators.
    gpt.LLAMA.update({"hidden_size": 8, "intermediate_size": 8, "head_dim": 4})
    gpt.LLAMA.update({"num_attention_heads": 2, "num_key_value_heads": 2})
    case = replace(CASES["tensor"], dtype=torch.float16)
    if released_entries.IS_STORING:
        trained = Training(case)
        for _ in range(3):
            trained.step()
        released_entries.store("megatron", trained.state, trained.list_restored_values())
    training = Training(case, seed=1)
    released_entries.check_restore("megatron", training.state, training.list_restored_values)


def check_going_back_to_before_the_first_step():
    training = Training(Case(dtype=torch.float32, overlaps=True))
    checkpoints = CheckpointManager("unstepped")
    checkpoints.save(training.state, 0)
    expected = training.finish()
    checkpoints.restore(training.state, step=0)
    assert_same_bits(training.finish(), expected)


def check_other_layouts_are_refused():
    for name, case, cause in [
        ("tensor", Case(), "tensor_parallel_size=2, but has 1"),
        ("virtual", Case(layers=4, pipeline=2), "layers="),
        ("tensor", replace(CASES["tensor"], overlaps=True), "bucket_sizes="),
    ]:
        training = Training(case, seed=1)
        before = training.copy_weights()
        with pytest.raises(CheckpointError, match=f"{cause}.*TensorShard"):
            CheckpointManager(name).restore(training.state)
        assert_same_bits(training.copy_weights(), before)

    # In this order, ranks 1 and 2 have changed places.
    training = Training(replace(CASES["tensor"], order="dp-cp-ep-tp-pp"))
    if dist.get_rank() in (1, 2):
        with pytest.raises(CheckpointError, match="tensor_parallel_rank="):
            CheckpointManager("tensor").restore(training.state)
    else:
        CheckpointManager("tensor").restore(training.state)


def hold_weights_as_shards():
    training = Training(Case(layers=4, tensor=2, pipeline=2, dtype=torch.float32))
    state = {"llama": describe_as_llama(training.chunks), "loss": training.evaluate()}
    CheckpointManager("shards").save(state, 1, durable=False)


def check_weights_move_to_another_layout():
    training = Training(Case(layers=4, pipeline=4, dtype=torch.float32), seed=1)
    state = {"llama": describe_as_llama(training.chunks), "loss": None}
    CheckpointManager("shards").restore(state, step=1)
    assert training.evaluate() == pytest.approx(state["loss"], abs=1e-5)


def check_misuse():
    training = Training(CASES["tensor"])
    for key in ("model", "optimizer", "random"):
        with pytest.raises(MisuseError, match="cannot load a dict"):
            training.state[key].load_state_dict(training.state[key].state_dict())
    with pytest.raises(MisuseError, match="get_megatron_optimizer"):
        MegatronOptimizerState(training.optimizer.optimizer)
    training.optimizer.config.optimizer_cpu_offload = True
    with pytest.raises(MisuseError, match="optimizer_cpu_offload"):
        MegatronOptimizerState(training.optimizer)


def share_process_groups():
    """Give equal ranks one group. Each layout would make some 20, whose threads pile up."""
    make_group = functools.cache(dist.new_group)
    parallel_state.create_group = lambda ranks, **_: make_group(tuple(ranks))


def main():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    share_process_groups()
    generator = random.Random(int(sys.argv[1]))
    last_step = generator.randint(1, 4)

    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        hold_weights_as_shards()
        for name in CASES:
            train_until_kill(name, last_step)
        dist.barrier()
        if dist.get_rank() == generator.randrange(dist.get_world_size()):
            os.kill(os.getpid(), signal.SIGKILL)
        dist.barrier()

    for name in CASES:
        check_resume(name, last_step)
    check_going_back_to_before_the_first_step()
    check_other_layouts_are_refused()
    check_weights_move_to_another_layout()
    check_misuse()
    check_released_entries()
    dist.barrier()
    print("all checks have passed")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
