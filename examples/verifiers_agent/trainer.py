"""The trainers: they shard the model with FSDP2, and learn from the episodes by GRPO."""

from contextlib import suppress
from statistics import mean
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import AutoModelForCausalLM

import runtime

MAX_IMPORTANCE_WEIGHT = 2.0
MAX_GRADIENT_NORM = 1.0
FETCH_TIMEOUT_S = 300


def train(user_config: dict[str, Any]) -> None:
    """Resume if there is a checkpoint, and train on each task once."""
    config = SimpleNamespace(**user_config)
    if config.tasks_per_step < dist.get_world_size():
        raise ValueError("each trainer needs a task in each step: raise config.tasks_per_step")
    worker = runtime.current_worker()
    is_on_cpu = worker.job_info.accelerator_type == "CPU"
    dtype = torch.float32 if is_on_cpu else torch.bfloat16
    model = load_sharded_model("cpu" if is_on_cpu else "cuda", dtype)
    optimizer = torch.optim.AdamW(model.parameters(), config.learning_rate, weight_decay=0.0)
    batches = runtime.data.rollouts(
        range(config.tasks),
        runtime.RoleGroup("rollout").options(timeout=config.episode_timeout),
        "play_group",
        global_batch_size=config.tasks_per_step,
        max_staleness=config.max_staleness,
        prefetch=config.prefetch,
    )

    state = {"model": model, "optimizer": optimizer, "data": batches, "step": 0}
    checkpoints = runtime.CheckpointManager("out/checkpoints", keep_last_n=2)
    with suppress(FileNotFoundError):
        checkpoints.restore(state)
    policy = runtime.WeightSender("policy", model, dtype=dtype)
    policy.publish(state["step"])

    for groups in batches:
        age = state["step"] - min(group["version"] for group in groups)
        gap = accumulate_gradients(model, groups)
        torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_GRADIENT_NORM)
        optimizer.step()
        optimizer.zero_grad()

        state["step"] += 1
        step = state["step"]
        policy.publish(step)
        checkpoints.save(state, step, durable=step % config.save_every == 0)
        reward = mean(group["reward"] for group in groups)
        worker.report(step=step, reward=reward, age=age, log_prob_gap=gap)
        if dist.get_rank() == 0:
            print(f"step {step}: reward {reward:.2f}, age {age}, log-prob gap {gap:.1e}")
    checkpoints.wait_sync()


def fetch_own_samples(groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Fetch this rank's share of the batch from the rollout workers."""
    world_size = dist.get_world_size()
    shares = [groups[rank::world_size] for rank in range(world_size)]
    samples = []
    for group in shares[dist.get_rank()]:
        samples += group["samples"].result(timeout=FETCH_TIMEOUT_S)

    # Every rank must take part in every pass, since it holds a shard of the model.
    pass_count = max(sum(group["sample_count"] for group in share) for share in shares)
    padding = [samples[0] | {"advantage": 0.0}] * (pass_count - len(samples))
    return samples + padding


def accumulate_gradients(model: Any, groups: list[dict[str, Any]]) -> float:
    """Backpropagate the mean loss per sampled token. Return this rank's log-prob gap."""
    # FSDP2 averages the gradients of the ranks, where their sum is needed.
    scale = dist.get_world_size() / sum(group["token_count"] for group in groups)
    gaps = []
    for sample in fetch_own_samples(groups):
        tokens = torch.tensor(sample["tokens"], device=model.device)
        is_sampled = torch.tensor(sample["is_sampled"][1:], device=model.device)
        old_log_probs = torch.tensor(sample["log_probs"][1:], device=model.device)[is_sampled]
        logits = model(tokens[None], use_cache=False).logits[0, :-1][is_sampled].float()
        log_probs = logits.log_softmax(-1).gather(1, tokens[1:][is_sampled, None])[:, 0]

        # Each token has the probability with which it was really drawn. So this corrects for old
        # weights, also if they have changed within the episode.
        log_ratios = log_probs.detach() - old_log_probs
        importance = log_ratios.exp().clamp(max=MAX_IMPORTANCE_WEIGHT)
        loss = -sample["advantage"] * (importance * log_probs).sum()
        (loss * scale).backward()
        gaps.append(log_ratios.abs())
    return torch.cat(gaps).mean().item()


def load_sharded_model(device_type: str, dtype: torch.dtype) -> Any:
    """Return the model sharded over all ranks. It has float32 weights and computes in `dtype`."""
    # The model stays in evaluation mode, since dropout would make it differ from the servers'.
    model = AutoModelForCausalLM.from_pretrained("./model", dtype=torch.float32)
    mesh = init_device_mesh(device_type, (dist.get_world_size(),))
    precision = MixedPrecisionPolicy(param_dtype=dtype, reduce_dtype=torch.float32)
    layers = [part for part in model.modules() if type(part).__name__ in model._no_split_modules]
    for part in (*layers, model):
        fully_shard(part, mesh=mesh, mp_policy=precision)
    return model
