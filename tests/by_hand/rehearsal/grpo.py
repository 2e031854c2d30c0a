"""Stand for the user's own script in the manual's recipe for `GRPOTrainer`."""

import os
import random

from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer

from runtime.integrations.transformers import RuntimeTrainerCallback, find_last_checkpoint


def reward_at_random(completions, **_):
    return [random.random() for _ in completions]


config = GRPOConfig(
    "out",
    save_steps=2,
    max_steps=10,
    use_vllm=True,
    vllm_mode="server",
    vllm_server_base_url=os.environ["SERVER_URL"],
)
trainer = GRPOTrainer(
    "Qwen/Qwen2.5-7B",
    reward_at_random,
    config,
    train_dataset=Dataset.from_dict({"prompt": [f"After {number}:" for number in range(100)]}),
    callbacks=[RuntimeTrainerCallback()],
)
checkpoint = find_last_checkpoint("out")
print("starting from", checkpoint)
trainer.train(resume_from_checkpoint=checkpoint)
