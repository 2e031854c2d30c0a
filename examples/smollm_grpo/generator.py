"""The generators: each holds a copy of the model, keeps it up to date, and answers problems."""

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

import runtime
from grpo import Completion, Sample, assign_advantages, pad
from task import compute_reward

WEIGHTS = "policy"
"""The name under which the trainers publish their weights."""

Problem = dict[str, Any]
"""What `load_problems` lists. Only the reward reads more than the chat under "messages"."""


class Generator:
    """A worker that answers the trainers' calls. After a restart it fetches the weights again."""

    def __init__(self) -> None:
        self.config = SimpleNamespace(**runtime.current_worker().job_info.user_config)
        self.tokenizer = AutoTokenizer.from_pretrained(self.config.model)

    def setup(self) -> None:
        """Start the engine. The runtime calls this before the worker answers any call."""
        if self.config.engine == "transformers":
            self.engine = TransformersEngine(self.config, self.tokenizer.eos_token_id)
        elif self.config.engine == "vllm":
            from vllm_engine import VllmEngine

            self.engine = VllmEngine(self.config, WEIGHTS)
        elif self.config.engine == "sglang":
            from sglang_engine import SglangEngine

            self.engine = SglangEngine(self.config, WEIGHTS)
        else:
            raise ValueError(
                f'engine is {self.config.engine!r}: write "transformers", "vllm" or "sglang"'
            )

    @runtime.rpc
    async def sample_group(self, problem: Problem) -> list[Sample]:
        """Return several answers to one problem, with their advantages."""
        group = await self.answer([problem] * self.config.group_size, self.config.temperature)
        assign_advantages(group)
        return group

    @runtime.rpc
    async def answer(self, problems: list[Problem], temperature: float = 0.0) -> list[Sample]:
        """Fetch the newest weights, and return a scored answer to each problem."""
        version = await self.engine.receiver.update_async()
        chats = [problem["messages"] for problem in problems]
        prompts = self.tokenizer.apply_chat_template(
            chats, add_generation_prompt=True, return_dict=False
        )
        # With this seed, it makes no difference which generator gets the call.
        seed = random.Random(f"{self.config.seed}/{version}/{prompts}").getrandbits(31)
        completions = await self.engine.generate(prompts, temperature, seed)

        samples = []
        for problem, prompt, completion in zip(problems, prompts, completions, strict=True):
            text = self.tokenizer.decode(completion.tokens, skip_special_tokens=True)
            reward = compute_reward(problem, text, completion.finished)
            samples.append(Sample(prompt, completion, text, reward))
        return samples


class TransformersEngine:
    """Generates with transformers, for one call at a time. `VllmEngine` has the same methods."""

    def __init__(self, config: SimpleNamespace, end_token: int) -> None:
        device, dtype = choose_device_and_dtype()
        self.model = AutoModelForCausalLM.from_pretrained(config.model, dtype=dtype).to(device)
        of_model = self.model.generation_config.eos_token_id or []
        self.stop_tokens = [end_token, *(of_model if isinstance(of_model, list) else [of_model])]
        # A model's own defaults, such as top-p or a repetition penalty, would draw the samples
        # from another distribution than the one that is trained. So would the library's top-k.
        self.model.generation_config = GenerationConfig(
            max_new_tokens=config.max_new_tokens,
            eos_token_id=self.stop_tokens,
            pad_token_id=end_token,
            return_dict_in_generate=True,
            output_scores=True,
        )
        if config.lora > 0:
            self.model = add_lora(self.model, config.lora)
        self.receiver = runtime.WeightReceiver(WEIGHTS, self.model)
        self.thread = ThreadPoolExecutor(max_workers=1)

    async def generate(
        self, prompts: list[list[int]], temperature: float, seed: int
    ) -> list[Completion]:
        """Return a completion for each prompt. A temperature of 0 is greedy."""
        return await asyncio.wrap_future(self.thread.submit(self.run, prompts, temperature, seed))

    def run(self, prompts: list[list[int]], temperature: float, seed: int) -> list[Completion]:
        torch.manual_seed(seed)
        sampling = {}
        if temperature > 0:
            sampling = {"do_sample": True, "temperature": temperature, "top_k": 0}
        tokens, mask = pad(prompts, "left", self.model.device)
        output = self.model.generate(tokens, attention_mask=mask, **sampling)
        rows = output.sequences[:, tokens.shape[1] :]
        # The scores are the logits that were sampled from, so they include the temperature.
        log_probs = self.model.compute_transition_scores(rows, output.scores, normalize_logits=True)
        return list(map(self.strip_padding, rows.tolist(), log_probs.tolist()))

    def strip_padding(self, tokens: list[int], log_probs: list[float]) -> Completion:
        """Return the completion up to and including its first stop token."""
        for length, token in enumerate(tokens, start=1):
            if token in self.stop_tokens:
                return Completion(tokens[:length], log_probs[:length], finished=True)
        return Completion(tokens, log_probs, finished=False)


def add_lora(model: Any, rank: int) -> Any:
    """Return the model with a new adapter, of the kind that trainers and generators share."""
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(0)  # All ranks of the trainers must begin with the same adapter.
    lora = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear")
    return get_peft_model(model, lora).eval()


def choose_device_and_dtype() -> tuple[torch.device, torch.dtype]:
    """Return this worker's device, and the dtype to compute in there."""
    if runtime.current_worker().job_info.accelerator_type == "CPU":
        return torch.device("cpu"), torch.float32
    return torch.device("cuda", torch.cuda.current_device()), torch.bfloat16
