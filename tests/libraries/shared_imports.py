"""Import what most programs here need, so that all ranks and restarts share those imports."""

import importlib

MODULES = (
    "tests.support.without_torchao",
    "transformers.trainer",
    "transformers.models.gpt2.modeling_gpt2",
    "trl.trainer.sft_trainer",
    "trl.trainer.grpo_trainer",
    "pytest",
    "runtime.checkpoint.manager",
    "runtime.integrations.transformers",
)

for module in MODULES:
    importlib.import_module(module)
