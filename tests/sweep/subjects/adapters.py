"""Every kind of adapter that the installed peft has, on a tiny Llama."""

import peft
import torch
import transformers
from torch import nn

from tests.sweep.subjects.subject import Subject

USUAL_OPTIONS = {
    "task_type": "CAUSAL_LM",
    "target_modules": ["q_proj", "v_proj"],
    "r": 4,
    "num_virtual_tokens": 2,
    "total_step": 9,
    "n_frequency": 9,
    "vector_length": 8,
    "group_size": 8,
    "encoder_hidden_size": 8,
}
"""Each kind of adapter gets those of these options that its config has."""

OWN_OPTIONS = {
    "adalora": {"r": 8},
    "adaption_prompt": {"target_modules": None, "adapter_len": 2, "adapter_layers": 1},
    "c3a": {"block_size": 8},
    "ia3": {"feedforward_modules": []},
    "ln_tuning": {"target_modules": ["input_layernorm"]},
    "oft": {"r": 0, "oft_block_size": 8},
    "shadow": {"target_modules": None},
    "trainable_tokens": {"target_modules": ["embed_tokens"], "token_indices": [4, 5]},
    # A name with a plus is a variant of the kind before it.
    "lora+dora": {"use_dora": True},
    "lora+embedding": {"target_modules": ["embed_tokens", "q_proj"]},
    "lora+head": {"modules_to_save": ["lm_head"]},
    "lora+pissa": {"init_lora_weights": "pissa"},
    "lora+tokens": {"trainable_token_indices": [4, 5]},
}

KINDS_WITH_TASKS = ("poly", "multitask_prompt_tuning")


def make_base_model() -> nn.Module:
    """Return the same model each time, since an adapter is saved without it."""
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=64,
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        tie_word_embeddings=True,
    )
    return transformers.LlamaForCausalLM(config)


def list_names() -> list[str]:
    kinds = {kind.value.lower() for kind in peft.PeftType}
    return sorted(kinds | OWN_OPTIONS.keys())


def make_subject(name: str) -> Subject:
    kind = name.partition("+")[0]
    config_class = peft.PEFT_TYPE_TO_CONFIG_MAPPING[kind.upper()]
    fields = config_class.__dataclass_fields__
    options = {key: value for key, value in USUAL_OPTIONS.items() if key in fields}
    options |= OWN_OPTIONS.get(name, {})

    def make_model() -> nn.Module:
        return peft.get_peft_model(make_base_model(), config_class(**options))

    def forward(model: nn.Module) -> torch.Tensor:
        inputs = {"input_ids": torch.randint(3, 9, (2, 8))}
        if kind in KINDS_WITH_TASKS:
            inputs["task_ids"] = torch.zeros(2, dtype=torch.long)
        return model(**inputs).logits

    return Subject(make_model, forward)
