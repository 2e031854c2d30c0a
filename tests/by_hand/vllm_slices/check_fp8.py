"""Compare updates of models that vLLM quantizes to FP8 with a load from files, bit for bit.

    peer-runtime launch -n 2 tests/by_hand/vllm_slices/check_fp8.py

`python -m tests.by_hand.vllm_cpu.run COMMAND` runs that command with vLLM on the CPU.

This also checks which modes run a collective while they load, since the manual advises against
those. vLLM's own code quantizes and loads. The kernels of GPUs are replaced, so nothing is
generated.
"""

import os
import tempfile
from contextlib import closing, suppress
from unittest import mock

import torch
import torch.distributed as dist
import transformers
from models import ENVIRONMENT, make_model, read_bits
from roles import load_from_files

import runtime
from runtime.integrations.vllm.rank_weights import RankWeights, UpdateArguments
from runtime.weights.planning import plan

RECOMMENDED_MODE = "fp8_per_block"
CASES = [
    ("llama", RECOMMENDED_MODE),
    ("qwen3_moe", RECOMMENDED_MODE),
    ("qwen2", "fp8"),
    ("qwen3_moe", "fp8"),
    ("llama", "fp8_per_tensor"),
    ("qwen3", "fp8_per_channel"),
]


def quantize(tensor, scale, **options):
    limit = torch.finfo(torch.float8_e4m3fn).max
    return (tensor.float() / scale).clamp(-limit, limit).to(torch.float8_e4m3fn), scale


def replace_gpu_kernels():
    """Let vLLM choose and prepare the kernels for FP8, although the CPU has none."""
    from vllm import _custom_ops
    from vllm.model_executor.kernels.linear.fp8 import pytorch
    from vllm.model_executor.layers.fused_moe.oracle import fp8 as expert_kernels
    from vllm.model_executor.layers.quantization.online import fp8

    choose_linear_kernel = fp8.init_fp8_linear_kernel

    def choose_or_stub_kernel(**options):
        with suppress(ValueError):
            return choose_linear_kernel(**options)
        return mock.Mock()

    def keep_format(*, w13, w2, w13_scale, w2_scale, **options):
        return w13, w2, w13_scale, w2_scale

    _custom_ops.scaled_fp8_quant = quantize
    pytorch._supports_torch_fp8_scaled_mm = lambda: True
    fp8.init_fp8_linear_kernel = choose_or_stub_kernel
    fp8.select_fp8_moe_backend = lambda **_: (expert_kernels.Fp8MoeBackend.TRITON, mock.MagicMock())
    fp8._Fp8OnlineMoEBase.get_fused_moe_quant_config = lambda *_: None
    expert_kernels.convert_to_fp8_moe_kernel_format = keep_format


def load_version(architecture, version, mode):
    """Return vLLM's config and this rank's model, after a start from the files of a version."""
    with tempfile.TemporaryDirectory() as folder:
        # Only rank 0 writes, so all ranks read its folder.
        folders = [folder]
        dist.broadcast_object_list(folders)
        make_model(architecture, version).save_pretrained(folders[0])
        dist.barrier()
        loaded = load_from_files(folders[0], {"quantization": mode})
        dist.barrier()
    return loaded


def update_and_count_collectives(weights, config, arguments):
    """Update the weights, and return how many all-reduces vLLM has run among its ranks."""
    from vllm.config import set_current_vllm_config

    with (
        set_current_vllm_config(config),
        mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce,
    ):
        weights.update(arguments)
    return all_reduce.call_count


def find_addresses(model):
    return {name: parameter.data_ptr() for name, parameter in model.named_parameters()}


def check_updates(architecture, mode):
    from runtime.integrations.vllm.reloading import Reloader

    config, model = load_version(architecture, 0, mode)
    assert any(parameter.dtype == torch.float8_e4m3fn for parameter in model.parameters())
    addresses = find_addresses(model)
    loader = Reloader(model, config.model_config, torch.device("cpu"))
    weights = RankWeights(loader, config.model_config.hf_config)
    name = f"{architecture}-{mode}"
    role = runtime.current_worker().actor_info.role
    replica = tuple(f"{role}-{rank}" for rank in range(dist.get_world_size()))

    with closing(weights), runtime.WeightSender(name, {}) as sender:
        for version in (1, 2):
            expected = read_bits(load_version(architecture, version, mode)[1])
            assert read_bits(model) != expected
            sender.publish(version, tensors=make_model(architecture, version))
            arguments = UpdateArguments(name, replica, "", version, timeout=300)
            collective_count = update_and_count_collectives(weights, config, arguments)

            assert read_bits(model) == expected
            assert find_addresses(model) == addresses
            assert (collective_count == 0) == (mode == RECOMMENDED_MODE), collective_count
    print(f"{architecture} with {mode}: equal, with {collective_count} all-reduces", flush=True)


def main():
    # vLLM would otherwise compile the function that quantizes blocks.
    os.environ.update(ENVIRONMENT, TORCHDYNAMO_DISABLE="1")
    transformers.logging.disable_progress_bar()
    replace_gpu_kernels()
    plan.BUCKET_BYTES = 2**17  # A tiny model then takes many rounds.
    dist.init_process_group("gloo")
    for architecture, mode in CASES:
        check_updates(architecture, mode)
    print("all checks have passed")


if __name__ == "__main__":
    main()
