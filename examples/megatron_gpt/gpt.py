"""Build and train a `GPTModel` in the shape of Llama. This is plain Megatron-Core."""

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module

from counting import LLAMA

MICRO_BATCH_SIZE = 8


def make_config(dtype: torch.dtype, **options) -> TransformerConfig:
    """Translate `LLAMA` for the present parallel layout. Dropout is Megatron's default of 0.1."""
    return TransformerConfig(
        num_layers=LLAMA.num_hidden_layers,
        hidden_size=LLAMA.hidden_size,
        ffn_hidden_size=LLAMA.intermediate_size,
        num_attention_heads=LLAMA.num_attention_heads,
        num_query_groups=LLAMA.num_key_value_heads,
        normalization="RMSNorm",
        layernorm_epsilon=LLAMA.rms_norm_eps,
        gated_linear_unit=True,
        activation_func=torch.nn.functional.silu,
        add_bias_linear=False,
        init_method_std=0.2,
        tensor_model_parallel_size=parallel_state.get_tensor_model_parallel_world_size(),
        pipeline_model_parallel_size=parallel_state.get_pipeline_model_parallel_world_size(),
        bf16=dtype == torch.bfloat16,
        fp16=dtype == torch.float16,
        params_dtype=dtype,
        pipeline_dtype=dtype,
        finalize_model_grads_func=finalize_model_grads,
        **options,
    )


def build_chunks(
    config: TransformerConfig, ddp_config: DistributedDataParallelConfig, seed: int = 0
) -> list[DistributedDataParallel]:
    """Build this rank's chunks of the model: one, or several in a virtual pipeline."""
    stage_seed = seed + 100 * parallel_state.get_pipeline_model_parallel_rank()
    torch.manual_seed(stage_seed)
    model_parallel_cuda_manual_seed(stage_seed)

    count = config.virtual_pipeline_model_parallel_size or 1
    chunks = []
    for number in range(count):
        model = GPTModel(
            config,
            get_gpt_layer_local_spec(config.num_moe_experts, normalization="RMSNorm"),
            LLAMA.vocab_size,
            LLAMA.max_position_embeddings,
            position_embedding_type="rope",
            pre_process=parallel_state.is_pipeline_first_stage() and number == 0,
            post_process=parallel_state.is_pipeline_last_stage() and number == count - 1,
            vp_stage=number if count > 1 else None,
        ).cuda()
        if config.bf16 or config.fp16:
            model = Float16Module(config, model)
        chunks.append(DistributedDataParallel(config, ddp_config, model))
    return chunks


def run_batch(chunks: list[DistributedDataParallel], batch: torch.Tensor, *, train: bool) -> float:
    """Return the mean loss of a batch on every rank. With `train`, compute its gradients too."""
    for chunk in chunks:
        chunk.train(train)
        chunk.zero_grad_buffer()
    shares = batch.chunk(parallel_state.get_data_parallel_world_size())
    micro_batches = shares[parallel_state.get_data_parallel_rank()].cuda().split(MICRO_BATCH_SIZE)
    with torch.set_grad_enabled(train):
        losses = get_forward_backward_func()(
            forward_step_func=run_forward,
            data_iterator=[iter(micro_batches) for _ in chunks],
            model=chunks,
            num_microbatches=len(micro_batches),
            seq_length=LLAMA.max_position_embeddings,
            micro_batch_size=len(micro_batches[0]),
            forward_only=not train,
        )

    # Only the last stage has losses.
    totals = torch.tensor([sum(losses), len(losses)], dtype=torch.float64, device="cuda")
    dist.all_reduce(totals)
    return (totals[0] / totals[1]).item()


def run_forward(micro_batches, chunk: DistributedDataParallel) -> tuple:
    """Return a chunk's output for the next micro-batch, and the function that reduces its loss."""
    tokens = next(micro_batches)
    positions = torch.arange(LLAMA.max_position_embeddings, device="cuda")
    is_later = positions[None, :] > positions[:, None]
    output = chunk(tokens[:, :-1], positions[None], is_later[None, None], labels=tokens[:, 1:])
    return output, lambda losses: (losses.mean(), losses.mean().item())
