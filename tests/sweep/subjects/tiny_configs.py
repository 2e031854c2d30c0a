"""Shrink the default config of any architecture of transformers, by the names of its fields."""

import re
from typing import Any

Sizes = dict[str, int]
"""The largest value of each field whose name matches a regular expression."""

DEPTHS: Sizes = {
    r"(num|n)_(?!feat_|kv_shared)(\w+_)?(layers?|blocks)|(en|de)coder_layers|depth|layers": 2,
    r"first_k_dense_replace|num_dense_layers|depths": 1,
    r"num_kv_shared_layers": 0,
}
HEAD_SIZES: Sizes = {r"(\w+_)?(head_dim|head_size)|d_kv|d_head|kv_channels": 16, r"rotary_dim": 8}
WIDTHS: Sizes = {
    r"(\w+_)?(n|num|attention)_(\w+_)?heads?": 2,
    r"(\w+_)?(intermediate_size|ffn_dim|ffn_hidden_size|mlp_dim)(_mlp)?": 48,
    r"d_ff|d_inner|n_inner|dff": 48,
    r"(\w+_)?(hidden_sizes?|hidden_dim|embed_dims?|embedding_size|embedding_dim)(_\w+)?": 32,
    r"(\w+_)?(projection_dim|proj_dim|output_dim|input_dim|codebook_dim)(_\w+)?": 32,
    r"d_model|n_embd|dim|emb_dim|lru_width|\w+_channels|num_filters|upsample_groups": 32,
    r"\w+_lora_rank|(mamba_)?chunk_size|(ssm_)?state_size|mamba_d_state": 8,
    r"conv_dim|num_conv_pos_embeddings": 8,
    r"index_topk": 16,
}
COUNTS: Sizes = {
    r"(\w+_)?vocab(_size)?(_\w+)?|codebook_size": 128,
    r"max_(position_embeddings|target_positions)|n_positions": 128,
    r"(moe_)?(num|n)_(local_|routed_)?experts": 4,
    r"num_experts_per_tok(en)?|moe_topk|moe_k|top_k_experts": 2,
    r"(mamba_)?n_groups?|topk_group": 1,
}

SHRINKING_ATTEMPTS = (
    COUNTS | WIDTHS | HEAD_SIZES | DEPTHS,
    # Other fields may depend on the size of a head, or name layers by their numbers.
    COUNTS | WIDTHS | DEPTHS,
    COUNTS | WIDTHS | HEAD_SIZES,
    COUNTS | WIDTHS,
    # The widths of a convolutional network depend on each other, but are small.
    COUNTS | DEPTHS,
    {},
)

REQUIRED_FIELDS = {
    "head_dim": 16,
    "num_key_value_heads": 2,
    "vocab_size": 128,
    "n_routed_experts": 4,
    "n_shared_experts": 1,
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "top_k_experts": 2,
    "moe_intermediate_size": 48,
    "prediction_length": 8,
    "vocabulary_map": {"<image>": 100},
}
"""Some default configs have None in these fields, although their model needs a value."""

OWN_FIELDS = {
    "bamba": {"mamba_d_head": 32, "attn_layer_indices": [1]},
    "falcon_h1": {"mamba_d_ssm": 32, "mamba_d_head": 16},
    "granitemoehybrid": {"mamba_d_head": 32},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1, "use_mamba_kernels": False},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"]},
    "llama4_text": {"moe_layers": [0, 1]},
    "mamba2": {"num_heads": 4},
    "whisper": {"max_source_positions": 8, "suppress_tokens": None, "begin_suppress_tokens": None},
}
"""What the rules get wrong for much used architectures."""


def shrink_config(config: Any, sizes: Sizes) -> dict[str, Any]:
    """Return the fields of a config, and of the configs within it, with small values."""
    fields = config.to_dict()
    for key, value in fields.items():
        inner_config = getattr(config, key, None) if isinstance(value, dict) else None
        if hasattr(inner_config, "to_dict"):
            fields[key] = shrink_config(inner_config, sizes)
        else:
            fields[key] = _shrink_field(key, value, sizes)
    _shorten_lists_of_layers(fields, config.to_dict())
    _fit_dependent_fields(fields, config.model_type)
    return fields | OWN_FIELDS.get(config.model_type, {})


def _shrink_field(key: str, value: Any, sizes: Sizes) -> Any:
    if value is None:
        return REQUIRED_FIELDS.get(key)
    if isinstance(value, list | tuple):
        return [_shrink_field(key, item, sizes) for item in value]
    if type(value) is not int:
        return value
    if re.search(r"token_(id|index)$", key) and value > 127:
        # Special tokens move to the end of the small vocabulary, which the inputs do not use.
        return 100 + value % 28
    limits = [limit for pattern, limit in sizes.items() if re.fullmatch(pattern, key)]
    return min([value, *limits])


def _shorten_lists_of_layers(fields: dict[str, Any], original: dict[str, Any]) -> None:
    """Cut each list with an entry for each layer to two entries, which differ if possible."""
    depth_key = "num_hidden_layers" if "num_hidden_layers" in fields else "num_layers"
    if fields.get(depth_key) == original.get(depth_key):
        return
    for key, value in fields.items():
        if isinstance(value, list) and len(value) == original[depth_key]:
            first = value[0]
            second = next((entry for entry in value if entry != first), first)
            fields[key] = [first, second]
    # The config computes these anew for the remaining layers.
    for key in ("per_layer_config", "stage_names", "out_features", "out_indices"):
        fields.pop(key, None)


def _fit_dependent_fields(fields: dict[str, Any], model_type: str) -> None:
    if "qk_head_dim" in fields:
        fields["qk_head_dim"] = fields["qk_nope_head_dim"] + fields["qk_rope_head_dim"]
    patch_size = fields.get("patch_size", 4)
    if type(fields.get("image_size")) is int and type(patch_size) is int:
        fields["image_size"] = min(fields["image_size"], 16 * patch_size)
    if re.match(r"qwen.*_vl.*_text", model_type):
        # The sections for time, height and width must add up to half of a head.
        fields["rope_parameters"] = fields["rope_parameters"] | {"mrope_section": [4, 2, 2]}
