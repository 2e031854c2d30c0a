"""Make the tiny models that the surveys of vLLM and SGLang load, and compare engines' tensors."""

import copy
import hashlib

import torch
import transformers
from transformers.models.auto import modeling_auto

import runtime

SIZES = {
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "vocab_size": 200,
    "max_position_embeddings": 128,
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}
TIED = {"tie_word_embeddings": True}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
LOCAL_EXPERTS = {"num_local_experts": 4, "num_experts_per_tok": 2}
ROUTED_EXPERTS = {
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 64,
    "n_group": 1,
    "topk_group": 1,
}
FIRST_DENSE = ROUTED_EXPERTS | {"first_k_dense_replace": 1}
SLIDING = {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": 64}
LINEAR = {
    "layer_types": ["linear_attention", "full_attention"],
    "full_attention_interval": 2,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
}
LINEAR_WITH_EXPERTS = LINEAR | EXPERTS | {"shared_expert_intermediate_size": 64}
YARN = {
    "rope_type": "yarn",
    "rope_theta": 10000.0,
    "factor": 2.0,
    "original_max_position_embeddings": 64,
    "mscale": 1.0,
    "mscale_all_dim": 1.0,
    "beta_fast": 32.0,
    "beta_slow": 1.0,
}
DEEPSEEK = FIRST_DENSE | {"moe_layer_freq": 1, "rope_parameters": YARN}
BIASED_ROUTER = {"topk_method": "noaux_tc", "scoring_func": "sigmoid"}
PLAIN_ROUTER = {"topk_method": "greedy", "scoring_func": "softmax"}
GEMMA4 = SLIDING | TIED | {"global_head_dim": 128, "vocab_size_per_layer_input": 200}
GEMMA4_EXPERTS = {
    "hidden_size_per_layer_input": 0,
    "enable_moe_block": True,
    "num_experts": 4,
    "top_k_experts": 2,
    "moe_intermediate_size": 64,
}
LLAMA4 = {
    "num_local_experts": 2,
    "intermediate_size_mlp": 128,
    "moe_layers": [],
    "interleave_moe_layer_step": 4,
}
MINIMAX = {"scoring_func": "sigmoid", "use_routing_bias": True, "rotary_dim": 64}
NEMOTRON = {
    "hybrid_override_pattern": "M*E",
    "num_hidden_layers": 3,
    "moe_shared_expert_intermediate_size": 64,
    "mamba_num_heads": 8,
    "mamba_head_dim": 32,
    "n_groups": 8,  # With any other number, SGLang's config would still say 8.
}
TEXT_MODELS = {
    "llama": ("llama", {}),
    "llama4": ("llama4_text", LLAMA4),
    "qwen2": ("qwen2", TIED),
    "qwen3": ("qwen3", {}),
    "qwen3_moe": ("qwen3_moe", EXPERTS),
    "qwen3_next": ("qwen3_next", LINEAR_WITH_EXPERTS),
    "qwen3_5": ("qwen3_5_text", LINEAR),
    "qwen3_5_moe": ("qwen3_5_moe_text", LINEAR_WITH_EXPERTS),
    "mixtral": ("mixtral", LOCAL_EXPERTS),
    "gemma3": ("gemma3_text", SLIDING | TIED),
    "gemma4": ("gemma4_text", GEMMA4 | {"hidden_size_per_layer_input": 32}),
    "gemma4_moe": ("gemma4_text", GEMMA4 | GEMMA4_EXPERTS),
    "deepseek_v2": ("deepseek_v2", DEEPSEEK | PLAIN_ROUTER | {"q_lora_rank": None}),
    "deepseek_v3": ("deepseek_v3", DEEPSEEK | BIASED_ROUTER | {"q_lora_rank": 64}),
    "glm4_moe": ("glm4_moe", FIRST_DENSE),
    "glm4_moe_lite": ("glm4_moe_lite", FIRST_DENSE | BIASED_ROUTER | {"q_lora_rank": 64}),
    "gpt_oss": ("gpt_oss", SLIDING | LOCAL_EXPERTS),
    "granitemoe": ("granitemoe", LOCAL_EXPERTS),
    "minimax_m2": ("minimax_m2", LOCAL_EXPERTS | MINIMAX),
    "nemotron_h": ("nemotron_h", ROUTED_EXPERTS | NEMOTRON),
    "olmo3": ("olmo3", SLIDING),
    "olmoe": ("olmoe", {"num_experts": 4, "num_experts_per_tok": 2}),
    "phi3": ("phi3", {}),
    "smollm3": ("smollm3", {}),
}
"""The type and the settings of each model without images."""

TOWER = {
    "depth": 1,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_heads": 2,
    "out_hidden_size": 128,
}
MROPE = {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [12, 10, 10]}
INTERLEAVED_MROPE = MROPE | {"mrope_interleaved": True}
PARTIAL_MROPE = INTERLEAVED_MROPE | {"partial_rotary_factor": 0.25}
VISION_MODELS = {
    "qwen2_5_vl": (
        "qwen2_5_vl",
        {"rope_parameters": MROPE},
        TOWER | {"fullatt_block_indexes": [0]},
    ),
    "qwen3_vl": (
        "qwen3_vl",
        {"rope_parameters": INTERLEAVED_MROPE},
        TOWER | {"deepstack_visual_indexes": [0]},
    ),
    "qwen3_5_vl": (
        "qwen3_5",
        LINEAR | {"head_dim": 256, "rope_parameters": PARTIAL_MROPE},
        TOWER | {"deepstack_visual_indexes": []},
    ),
}
"""The type of each model with images, and the settings of its text model and of its tower."""

ALL_MODELS = [*TEXT_MODELS, *VISION_MODELS]


def make_model(name, version, dtype=torch.float32):
    """Return a model in which every parameter, also that of a norm, depends on the version."""
    torch.manual_seed(version)
    model = _build_model(name).requires_grad_(False)
    router_biases = [
        buffer for key, buffer in model.named_buffers() if key.endswith("e_score_correction_bias")
    ]
    for tensor in (*model.parameters(), *router_biases):
        tensor += 0.05 * torch.randn_like(tensor)
    return model.to(dtype).eval()


def _build_model(name):
    # The engines register classes of their own with AutoConfig, so that cannot be used.
    if name in TEXT_MODELS:
        model_type, settings = TEXT_MODELS[name]
        class_name = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES[model_type]
        settings = SIZES | settings
    else:
        model_type, text, vision = VISION_MODELS[name]
        class_name = modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES[model_type]
        settings = {
            "text_config": SIZES | text,
            "vision_config": vision,
            "tie_word_embeddings": False,
        }
    model_class = getattr(transformers, class_name)
    return model_class(model_class.config_class(**copy.deepcopy(settings)))


def export_model(model, folder):
    """Save a checkpoint of a model, and export it into `folder` as the manual teaches."""
    checkpoints = runtime.CheckpointManager(f"{folder}-checkpoints")
    checkpoints.save({"model": model}, 1)
    checkpoints.export(folder, key="model", config=model.config)


def list_tensors(model):
    """Return an engine's parameters and buffers, and the tensors that are plain attributes."""
    tensors = {}
    for prefix, module in model.named_modules():
        for name, value in (module._parameters | module._buffers | vars(module)).items():
            if isinstance(value, torch.Tensor) and value.numel() and not value.is_meta:
                tensors[f"{prefix}.{name}"] = value
    return tensors


def hash_tensors(model):
    """Return a hash of the bytes of each tensor of an engine's model."""
    hashes = {}
    for name, tensor in list_tensors(model).items():
        as_bytes = tensor.detach().reshape(-1).contiguous().view(torch.uint8)
        hashes[name] = hashlib.sha256(as_bytes.numpy()).hexdigest()
    return hashes


def list_differences(hashes, expected):
    """Return the names of the expected tensors that are missing or have other values."""
    return [name for name in expected if hashes.get(name) != expected[name]]
