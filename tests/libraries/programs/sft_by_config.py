"""Fine-tune with TRL, sharded only as the launcher's variables say, and save to `argv[1]`."""

import os
import sys

import tests.support.without_torchao  # noqa: F401

if os.environ["TORCHELASTIC_RESTART_COUNT"] < os.environ["TORCHELASTIC_MAX_RESTARTS"]:
    sys.exit("a restarted rank must have the variables too")

import tiny
import torch.distributed as dist
from datasets import Dataset
from torch.distributed.fsdp import FSDPModule
from trl import SFTConfig, SFTTrainer
from trl.kernels import chunked_logprob

# The stand-in GPU lacks the form of `addmm` that TRL prefers for bf16.
chunked_logprob._MM_OUT_DTYPE = False

model = tiny.make_model(dropout=0)
settings = SFTConfig(
    "out",
    max_steps=2,
    learning_rate=0.01,
    per_device_train_batch_size=2,
    gradient_checkpointing=False,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
texts = Dataset.from_dict({"text": tiny.make_texts(8)})
trainer = SFTTrainer(model, settings, train_dataset=texts, processing_class=tiny.make_tokenizer())
trainer.train()
trainer.save_model(sys.argv[1])
print("sharded layers:", sum(isinstance(layer, FSDPModule) for layer in model.transformer.h))
dist.barrier()
dist.destroy_process_group()
