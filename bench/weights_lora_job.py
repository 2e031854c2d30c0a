"""Move a LoRA adapter from the role `trainer` to the role `replica`, for `bench.weights`.

The job's `way` is the option of `WeightSender`: `adapter_only` or `merge_lora`. The base model's
weights are zero, and the adapter adds the version to each of them.
"""

from __future__ import annotations

import statistics
import time
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM

import runtime
from bench import timing
from bench.weights_model import DTYPE, WARM_UPS, fill_model
from runtime import RoleGroup, rpc

RANK = 16


def get_way() -> str:
    way: str = runtime.current_worker().job_info.user_config["way"]
    return way


def make_base_model() -> Any:
    """Return a Llama with the sizes of Qwen2.5-0.5B."""
    config = LlamaConfig(
        vocab_size=timing.scale_count(151936, least=8),
        hidden_size=896,
        intermediate_size=4864,
        num_hidden_layers=timing.scale_count(24),
        num_attention_heads=14,
        num_key_value_heads=2,
    )
    with torch.device("meta"):
        model: Any = LlamaForCausalLM(config)
    model.to(DTYPE).to_empty(device="cpu").requires_grad_(False)
    model.lm_head.weight = model.model.embed_tokens.weight
    fill_model(model, 0)
    model.model.rotary_emb = type(model.model.rotary_emb)(config)  # `to_empty` has lost its values.
    return model


def add_lora(model: Any) -> Any:
    return get_peft_model(model, LoraConfig(r=RANK, lora_alpha=RANK, target_modules="all-linear"))


class Replica:
    """Holds the base model, and the adapter too if that travels alone."""

    def __init__(self) -> None:
        self._base = make_base_model()
        self._has_adapter = get_way() == "adapter_only"
        model = add_lora(self._base) if self._has_adapter else self._base
        self._receiver = runtime.WeightReceiver("policy", model)

    @rpc
    def update(self, version: int) -> int:
        self._receiver.update(min_version=version)
        return self._receiver.received_bytes

    @rpc
    def read_last_weight(self) -> float:
        layer = self._base.model.layers[-1].mlp.down_proj
        weight = layer.get_delta_weight("default") if self._has_adapter else layer.weight
        return float(weight.detach()[-1, -1])


class Trainer:
    """Times `publish` and the replica's `update` together, and writes the figures."""

    def run(self) -> None:
        model = add_lora(make_base_model())
        replica = RoleGroup("replica")
        options: dict[str, Any] = {get_way(): True}
        durations = []
        with runtime.WeightSender("policy", model, dtype=DTYPE, **options) as sender:
            for version in range(1, WARM_UPS + timing.scale_count(5) + 1):
                set_adapter(model, version)
                began = time.perf_counter()
                sender.publish(version)
                [received_bytes] = replica.call("update", version).result()
                durations.append(time.perf_counter() - began)
                [found] = replica.call("read_last_weight").result()
                if found != version:
                    raise RuntimeError(f"version {version} has arrived as {found}")

        milliseconds = 1000 * statistics.median(durations[WARM_UPS:])
        timing.write_figures({timing.UPDATE: milliseconds, timing.RECEIVED: received_bytes / 1e6})


@torch.no_grad()
def set_adapter(model: Any, version: int) -> None:
    """Make the product of each layer's two matrices equal to `version` everywhere."""
    for name, parameter in model.named_parameters():
        if ".lora_" in name:
            parameter.fill_(version if ".lora_B." in name else 1 / RANK)
