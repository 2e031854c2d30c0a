"""Train with accelerate, with Trainer and with TRL. Nothing here knows of the runtime."""

import tiny
import torch
from accelerate import Accelerator
from datasets import Dataset
from peft import LoraConfig
from transformers import Trainer, TrainingArguments
from trl import GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

# On two ranks, an epoch has three optimizer steps of two batches each.
ROWS = 24
# On two ranks, GRPO needs two steps for these.
PROMPTS = 4
SETTINGS = {
    "max_steps": 7,
    "per_device_train_batch_size": 2,
    "per_device_eval_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.01,
    "logging_steps": 1,
    "save_strategy": "no",
    "use_cpu": not torch.cuda.is_available(),
    "ddp_backend": "nccl" if torch.cuda.is_available() else "gloo",
    "bf16": False,
    "disable_tqdm": True,
    "report_to": "none",
}


def train_with_accelerate():
    accelerator = Accelerator(cpu=True)
    model = tiny.make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    loader = torch.utils.data.DataLoader(tiny.make_rows(ROWS), batch_size=2, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for batch in loader:
        accelerator.backward(model(**batch).loss)
        optimizer.step()
        optimizer.zero_grad()
    return model


def make_trainer(folder, make_model=tiny.make_model, callbacks=None, **settings):
    arguments = TrainingArguments(folder, **SETTINGS | settings)
    return Trainer(
        make_model(),
        arguments,
        train_dataset=tiny.make_rows(ROWS),
        eval_dataset=tiny.make_rows(12),
        callbacks=callbacks,
    )


class GlobalShuffle(torch.utils.data.Sampler):
    """Shuffles with torch's global generator, as `group_by_length` does in a single process."""

    def __len__(self):
        return ROWS

    def __iter__(self):
        return iter(torch.randperm(ROWS).tolist())


def make_shuffling_trainer(folder, **settings):
    trainer = make_trainer(folder, **settings)
    trainer._get_train_sampler = lambda *_: GlobalShuffle()
    return trainer


def make_lora_config():
    return LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM")


def make_sft_trainer(folder):
    texts = Dataset.from_dict({"text": tiny.make_texts(ROWS)})
    return SFTTrainer(
        tiny.make_model(),
        SFTConfig(folder, eval_strategy="steps", eval_steps=4, **SETTINGS),
        train_dataset=texts,
        eval_dataset=texts,
        processing_class=tiny.make_tokenizer(),
        peft_config=make_lora_config(),
    )


def reward_length(completions, **_):
    return [float(len(text)) for text in completions]


def make_grpo_trainer(folder, **settings):
    settings = SETTINGS | {"max_steps": 4} | settings
    return GRPOTrainer(
        tiny.make_model(),
        reward_length,
        GRPOConfig(folder, num_generations=4, max_completion_length=3, **settings),
        train_dataset=Dataset.from_dict({"prompt": tiny.make_texts(PROMPTS)}),
        processing_class=tiny.make_tokenizer(padding_side="left"),
        peft_config=make_lora_config(),
    )
