"""Make tiny models of nine architectures, whose weights depend only on a version."""

import torch
from transformers import AutoConfig, AutoModelForCausalLM

ENVIRONMENT = {
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_LOGGING_LEVEL": "ERROR",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
}
"""These variables keep vLLM quiet and off the network."""

SIZES = {
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 4,
    "head_dim": 64,
    "vocab_size": 1000,
    "max_position_embeddings": 128,
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 256}
ARCHITECTURES = {
    "llama": {"num_key_value_heads": 2},
    "qwen2": {"tie_word_embeddings": True},
    "qwen3": {"num_key_value_heads": 1},
    "qwen3_moe": EXPERTS,
    "mixtral": {"num_local_experts": 4},
    "gpt2": {"tie_word_embeddings": True},
    "gpt_neox": {},
    "mamba2": {"num_heads": 8, "n_groups": 4, "state_size": 16},
    "qwen3_next": {
        **EXPERTS,
        "shared_expert_intermediate_size": 128,
        "linear_num_key_heads": 4,
        "linear_num_value_heads": 8,
        "layer_types": ["linear_attention", "full_attention"],
    },
}


def make_model(architecture, version, dtype=torch.bfloat16):
    config = AutoConfig.for_model(architecture, **SIZES | ARCHITECTURES[architecture])
    model = AutoModelForCausalLM.from_config(config).to(dtype)
    generator = torch.Generator().manual_seed(version)
    for parameter in model.parameters():
        parameter.data.normal_(std=0.1, generator=generator)
    return model


def read_bits(model):
    """Return the bytes of each parameter."""
    assert all(parameter.numel() for parameter in model.parameters())
    bits = {}
    for name, parameter in model.named_parameters():
        # A scale may be a scalar, or have the stride 0. Neither can be viewed as bytes.
        values = parameter.data.flatten().clone(memory_format=torch.contiguous_format)
        bits[name] = values.view(torch.uint8).cpu().numpy().tobytes()
    return bits


def prepare_vllm():
    """Have vLLM keep linear weights as parameters on the CPU too, and start faster."""
    from vllm.model_executor.layers.linear import LinearBase
    from vllm.model_executor.models import registry

    LinearBase._cpu_skip_gemm_dispatch = True
    registry._run_in_subprocess = lambda inspect: inspect()
