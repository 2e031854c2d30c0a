"""Generation with SGLang, for `engine = "sglang"`. It needs `pip install 'sglang~=1.0.1'`."""

import asyncio
from types import SimpleNamespace

import sglang

import runtime
from grpo import Completion
from runtime.integrations.sglang import SglangWeightReceiver

GPU_MEMORY_FRACTION = 0.8
"""What the weights and the KV cache take of this worker's share of a GPU."""
CPU_OPTIONS = {
    "device": "cpu",
    "dtype": "float32",
    "attention_backend": "torch_native",
    "sampling_backend": "pytorch",
    "grammar_backend": "none",
    "disable_overlap_schedule": True,
    "max_total_tokens": 8192,  # The KV cache would otherwise take most of the host's memory.
    "sleep_on_idle": True,  # The trainers need the cores.
}


class SglangEngine:
    """Generates with SGLang, which batches the calls. `TransformersEngine` has the same methods."""

    def __init__(self, config: SimpleNamespace, weights: str) -> None:
        worker = runtime.current_worker()
        gpu_share = min(worker.actor_info.spec.resource.accelerator or 1, 1)
        gpu_options = {"dtype": "bfloat16", "mem_fraction_static": GPU_MEMORY_FRACTION * gpu_share}
        options = CPU_OPTIONS if worker.job_info.accelerator_type == "CPU" else gpu_options
        self.engine = sglang.Engine(model_path=config.model, **options)
        self.max_new_tokens = config.max_new_tokens
        self.receiver = SglangWeightReceiver(weights, self.engine)

    async def generate(
        self, prompts: list[list[int]], temperature: float, seed: int
    ) -> list[Completion]:
        """Return a completion for each prompt. A temperature of 0 is greedy.

        `seed` is not used, since SGLang needs its compiled kernels for a request's own seed.
        """
        return await asyncio.gather(*(self.complete(prompt, temperature) for prompt in prompts))

    async def complete(self, prompt: list[int], temperature: float) -> Completion:
        sampling = {"temperature": temperature, "max_new_tokens": self.max_new_tokens}
        output = await self.engine.async_generate(
            input_ids=prompt, sampling_params=sampling, return_logprob=True
        )
        details = output["meta_info"]
        # These include the temperature.
        log_probs, tokens, _ = zip(*details["output_token_logprobs"], strict=True)
        return Completion(list(tokens), list(log_probs), details["finish_reason"]["type"] == "stop")
