"""Describe a rank's weights of a `GPTModel` as parts of those of `LlamaForCausalLM`.

The names are those of Megatron's local layer spec. Transformer Engine's keeps each norm inside the
linear layer that follows it, as `layer_norm_weight`.
"""

import torch
from megatron.core import parallel_state
from megatron.core.utils import unwrap_model

from runtime import TensorShard


def describe_as_llama(chunks: list[torch.nn.Module]) -> dict:
    """Return views of this rank's weights, by their names in transformers.

    Call this after Megatron's `DistributedDataParallel` has moved the weights into its buffers.
    """
    weights = {}
    for gpt in unwrap_model(chunks):
        if gpt.pre_process:
            weights["model.embed_tokens.weight"] = place(gpt.embedding.word_embeddings.weight)
        for layer in gpt.decoder.layers:
            for name, value in describe_layer(layer).items():
                weights[f"model.layers.{layer.layer_number - 1}.{name}.weight"] = value
        if gpt.post_process:
            weights["model.norm.weight"] = gpt.decoder.final_layernorm.weight
            weights["lm_head.weight"] = place(gpt.output_layer.weight)
    return weights


def describe_layer(layer: torch.nn.Module) -> dict:
    """Take one layer's fused weights apart. Every tensor-parallel rank has the whole norms."""
    config = layer.config
    attention = layer.self_attention

    # For each query group, the fused weight has the rows of its queries, its key and its value.
    heads_per_group = config.num_attention_heads // config.num_query_groups
    rows = [heads_per_group * config.kv_channels, config.kv_channels, config.kv_channels]
    groups = attention.linear_qkv.weight.detach().split(sum(rows))
    queries, keys, values = zip(*(group.split(rows) for group in groups), strict=True)
    gate, up = layer.mlp.linear_fc1.weight.detach().chunk(2)
    return {
        "input_layernorm": layer.input_layernorm.weight,
        "self_attn.q_proj": place(*queries),
        "self_attn.k_proj": place(*keys),
        "self_attn.v_proj": place(*values),
        "self_attn.o_proj": place(attention.linear_proj.weight, dim=1),
        "post_attention_layernorm": layer.pre_mlp_layernorm.weight,
        "mlp.gate_proj": place(gate),
        "mlp.up_proj": place(up),
        "mlp.down_proj": place(layer.mlp.linear_fc2.weight, dim=1),
    }


def place(*parts: torch.Tensor, dim: int = 0) -> list[TensorShard]:
    """Place this rank's equal parts of a matrix along `dim`, after those of the lower ranks."""
    length = parts[0].shape[dim]
    shape = list(parts[0].shape)
    shape[dim] *= len(parts) * parallel_state.get_tensor_model_parallel_world_size()
    first = len(parts) * parallel_state.get_tensor_model_parallel_rank()

    shards = []
    for number, part in enumerate(parts, start=first):
        offset = [0, 0]
        offset[dim] = number * length
        shards.append(TensorShard(part, offset, shape))
    return shards
