"""Train an adapter with TRL's `AsyncGRPOTrainer`, as docs/trl.md does. It handles no failure."""

import os

from datasets import Dataset
from instruments import ObservedTrainer, replace_gpu_code
from peft import LoraConfig
from trl import AsyncGRPOConfig

from runtime.integrations.transformers import RuntimeTrainerCallback, find_last_checkpoint


def reward_length(completions, **_):
    return [float(len(completion[0]["content"])) for completion in completions]


def main():
    replace_gpu_code()
    config = AsyncGRPOConfig(
        output_dir="out",
        vllm_server_base_url=os.environ["SERVER_URL"],
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        max_steps=22,
        save_steps=4,
        learning_rate=3e-3,  # So a few steps take the policy far from the model's files.
        num_generations=4,
        max_completion_length=8,
        # The CPU build of vLLM dies if it has to split the prompt of a request with a seed.
        max_concurrent_rollouts=16,
        disable_tqdm=True,
        report_to="none",
    )
    prompts = [[{"role": "user", "content": f"Count from {number}."}] for number in range(1000)]
    trainer = ObservedTrainer(
        "model",
        reward_length,
        config,
        train_dataset=Dataset.from_dict({"prompt": prompts}),
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"),
        callbacks=[RuntimeTrainerCallback()],
    )
    trainer.train(resume_from_checkpoint=find_last_checkpoint(config.output_dir))


if __name__ == "__main__":
    main()
