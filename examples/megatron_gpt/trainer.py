"""Train with Megatron-Core, keep each step in memory, publish it, and export the last one."""

from contextlib import suppress

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallelConfig
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer

import gpt
import runtime
from counting import LLAMA, make_batch
from llama_names import describe_as_llama
from runtime.integrations.megatron import (
    MegatronModelState,
    MegatronOptimizerState,
    MegatronRandomState,
)


def train(config) -> None:
    """Resume from the newest checkpoint if there is one, and train up to the last step."""
    # The runtime has chosen the GPU and formed the default process group.
    # Only Megatron's own checkpoints need its groups of gloo.
    parallel_state.initialize_model_parallel(
        config["tensor_parallel"], config["pipeline_parallel"], create_gloo_process_groups=False
    )
    dtype = getattr(torch, config["dtype"])
    ddp_config = DistributedDataParallelConfig(
        use_distributed_optimizer=True, grad_reduce_in_fp32=True
    )
    chunks = gpt.build_chunks(gpt.make_config(dtype), ddp_config)
    optimizer_config = OptimizerConfig(
        lr=1e-2, bf16=dtype == torch.bfloat16, params_dtype=dtype, use_distributed_optimizer=True
    )
    optimizer = get_megatron_optimizer(optimizer_config, chunks, use_gloo_process_groups=False)

    state = {
        "model": MegatronModelState(chunks),
        "optimizer": MegatronOptimizerState(optimizer),
        "random": MegatronRandomState(),
        "step": 0,
    }
    checkpoints = runtime.CheckpointManager(f"{config['out']}/checkpoints")
    with suppress(FileNotFoundError):
        checkpoints.restore(state)
        print_on_rank_0(f"resumed step {state['step']}")

    llama_weights = describe_as_llama(chunks)
    policy = runtime.WeightSender("policy", llama_weights)
    for step in range(state["step"] + 1, config["steps"] + 1):
        optimizer.zero_grad()
        loss = gpt.run_batch(chunks, make_batch(step), train=True)
        optimizer.step()
        state["step"] = step
        runtime.current_worker().report(step=step, loss=loss)
        policy.publish(step)
        if step % config["save_every"] == 0 or step == config["steps"]:
            checkpoints.save(state | {"llama": llama_weights}, step)
            compare_with_engine(chunks, step)
        else:
            checkpoints.save(state, step, durable=False)

    checkpoints.wait_sync()
    if dist.get_rank() == 0:
        checkpoints.export(f"{config['out']}/model", key="llama", config=LLAMA)


def compare_with_engine(chunks: list, step: int) -> None:
    """Print the trainers' loss and the engine's on one batch. They differ only by rounding."""
    dist.barrier()  # Every rank has published this step.
    batch = make_batch(0)
    if dist.get_rank() == 0:
        version, engine_loss = runtime.RoleGroup("engine").call_any("score", batch).result()
        print(f"version {version}: the engine's loss is {engine_loss:.6f}", flush=True)
    loss = gpt.run_batch(chunks, batch, train=False)
    print_on_rank_0(f"step {step}: the trainers' loss is {loss:.6f}")


def print_on_rank_0(text: str) -> None:
    if dist.get_rank() == 0:
        print(text, flush=True)
