"""Compare updates and exports of many architectures with vLLM's load from files, bit for bit.

    peer-runtime launch -n 1 tests/by_hand/vllm_slices/survey.py [MODEL...]

`python -m tests.by_hand.vllm_cpu.run COMMAND` runs that command with vLLM on the CPU.
Before each update, all parameters are overwritten, as a sleep at level 2 would discard them.
"""

import os
import sys
import tempfile
import traceback
from contextlib import closing
from unittest import mock

import torch
import torch.distributed as dist
import transformers
from models import ENVIRONMENT
from roles import load_from_files

import runtime
from runtime.integrations.vllm.rank_weights import RankWeights, UpdateArguments
from tests.by_hand import engine_models
from tests.by_hand.engine_models import hash_tensors, list_differences, list_tensors


def check_update(name, first_folder, expected):
    """Start from the files of version 0, and receive the versions 1 and 2."""
    from vllm.config import set_current_vllm_config

    from runtime.integrations.vllm.reloading import Reloader

    config, engine_model = load_from_files(first_folder, {})
    assert list_differences(hash_tensors(engine_model), expected)
    addresses = find_addresses(engine_model)
    loader = Reloader(engine_model, config.model_config, torch.device("cpu"))
    weights = RankWeights(loader, config.model_config.hf_config)
    replica = (runtime.current_worker().actor_info.name,)
    with closing(weights), runtime.WeightSender(name, {}) as sender:
        for version in (1, 2):
            sender.publish(version, tensors=make_model(name, version))
            for parameter in engine_model.parameters():
                parameter.data.untyped_storage().fill_(255)
            with set_current_vllm_config(config):
                weights.update(UpdateArguments(name, replica, "", version, timeout=300))

    differences = list_differences(hash_tensors(engine_model), expected)
    assert not differences, f"an update differs in {differences}"
    # CUDA graphs would still read a tensor at its old address.
    moved = list_differences(find_addresses(engine_model), addresses)
    assert not moved, f"an update has moved {moved}"


def check_export(name, folder, expected):
    engine_models.export_model(make_model(name, 2), folder)
    _, engine_model = load_from_files(folder, {})
    differences = list_differences(hash_tensors(engine_model), expected)
    assert not differences, f"an export differs in {differences}"


def find_addresses(model):
    """Return the addresses of the tensors that would be on a GPU."""
    tensors = list_tensors(model)
    # vLLM keeps copies of the KV cache's scales in host memory, and makes them anew at each load.
    return {name: tensors[name].data_ptr() for name in tensors if not name.endswith("_scale_cpu")}


def make_model(name, version):
    return engine_models.make_model(name, version, torch.bfloat16)


def check_model(name, root):
    for version in (0, 2):
        make_model(name, version).save_pretrained(f"{root}/{version}")
    _, reference = load_from_files(f"{root}/2", {})
    expected = hash_tensors(reference)
    check_update(name, f"{root}/0", expected)
    check_export(name, f"{root}/export", expected)
    print(f"{name}: all {len(expected)} tensors are equal", flush=True)


def stub_image_processor():
    """Let vLLM import Qwen's models without torchvision. Loading processes no image."""
    for module in ("image_processing_qwen2_vl", "video_processing_qwen2_vl"):
        sys.modules[f"transformers.models.qwen2_vl.{module}"] = mock.MagicMock()
    sys.modules["transformers.models.qwen3_vl.video_processing_qwen3_vl"] = mock.MagicMock()


def main(names):
    os.environ.update(ENVIRONMENT)
    transformers.logging.disable_progress_bar()
    stub_image_processor()
    dist.init_process_group("gloo")
    failed = []
    for name in names:
        with tempfile.TemporaryDirectory() as root:
            try:
                check_model(name, root)
            except Exception:
                traceback.print_exc()
                failed.append(name)
    if failed:
        sys.exit(f"FAILED: {' '.join(failed)}")
    print(f"all {len(names)} models have passed")


if __name__ == "__main__":
    main(sys.argv[1:] or engine_models.ALL_MODELS)
