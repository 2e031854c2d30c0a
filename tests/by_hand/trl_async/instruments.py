"""Let `AsyncGRPOTrainer` run on a CPU, and record what it samples and trains on."""

import json
import os
from itertools import pairwise
from types import SimpleNamespace

import torch
from torch.nn.attention.bias import causal_lower_right
from trl.trainer import async_grpo_trainer
from trl.trainer.async_grpo_trainer import AsyncGRPOTrainer, AsyncRolloutLoop


def replace_gpu_code():
    """Replace FlashAttention, and the query for the GPU's peak speed."""
    kernels = SimpleNamespace(flash_attn_varlen_func=attend_by_segment)
    async_grpo_trainer._flash_attn = lambda: kernels
    async_grpo_trainer.get_peak_flops_per_device = lambda *_: None


def attend_by_segment(query, key, value, cu_seqlens_q, cu_seqlens_k, softmax_scale, **_):
    """Compute what FlashAttention does for packed tensors of the shape (tokens, heads, size)."""
    outputs = []
    segments = zip(pairwise(cu_seqlens_q.tolist()), pairwise(cu_seqlens_k.tolist()), strict=True)
    for (query_start, query_end), (key_start, key_end) in segments:
        output = torch.nn.functional.scaled_dot_product_attention(
            query[query_start:query_end].transpose(0, 1),
            key[key_start:key_end].transpose(0, 1),
            value[key_start:key_end].transpose(0, 1),
            attn_mask=causal_lower_right(query_end - query_start, key_end - key_start),
            scale=softmax_scale,
            enable_gqa=True,
        )
        outputs.append(output.transpose(0, 1))
    return torch.cat(outputs)


def append_record(path, **record):
    with open(path, "a") as file:
        file.write(json.dumps(record) + "\n")


class ObservedLoop(AsyncRolloutLoop):
    """Writes each completion to `completions.jsonl`, with the server's log-probabilities."""

    @property
    def _request_model(self):
        return self.model_name if self.is_control else super()._request_model

    async def setup(self):
        """Sample once without the adapter, to show that the checks would notice that."""
        self.is_control = True
        await self.generate_one_turn(self.tokenizer.encode("Count from 0."))
        self.is_control = False

    async def generate_one_turn(self, prompt_ids):
        turn = await super().generate_one_turn(prompt_ids)
        append_record(
            "completions.jsonl",
            pid=os.getppid(),
            prompt=prompt_ids,
            tokens=turn.output_ids,
            log_probs=turn.output_log_probs,
        )
        return turn


class ObservedTrainer(AsyncGRPOTrainer):
    """Writes each step to `steps.jsonl`, with the gap between the two sides' log-probabilities."""

    loop_cls = ObservedLoop

    def log(self, logs, start_time=None):
        super().log(logs, start_time)
        gap = logs.get("sampling/sampling_logp_difference/mean")
        if gap is not None and self.is_world_process_zero():
            append_record("steps.jsonl", pid=os.getpid(), step=self.state.global_step, gap=gap)
