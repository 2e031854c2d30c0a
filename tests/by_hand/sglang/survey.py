"""Compare updates and exports of many architectures with SGLang's load from files, bit for bit.

    python -m tests.by_hand.sglang.run python -m tests.by_hand.sglang.survey [MODEL...]

A whole engine would take too long to start for each. So SGLang's model runner gets the calls that
its scheduler would make.
"""

import gc
import multiprocessing
import os
import sys
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from types import SimpleNamespace

import pytest
import torch
import transformers
from sglang.benchmark import model_batch
from sglang.srt.managers.scheduler_components import weight_updater
from sglang.srt.models import registry
from torch_memory_saver import torch_memory_saver

from runtime import MisuseError
from runtime.base.tensors.file_names import FileNameConverter
from runtime.integrations.sglang import SglangWeightReceiver
from runtime.integrations.sglang_memory import SharedVersion
from runtime.weights.shards import locate_tensors
from tests.by_hand.engine_models import (
    ALL_MODELS,
    export_model,
    hash_tensors,
    list_differences,
    make_model,
)

PROMPT = list(range(3, 20))
TOLERANCE = 1e-4
REFUSED = {"gemma4", "gemma4_moe"}
NEEDS_BACKUP = {"llama4"}
"""A release without `enable_weights_cpu_backup` discards constants of these models."""
CAN_GENERATE = {
    "llama",
    "qwen2",
    "qwen3",
    "qwen3_moe",
    "qwen2_5_vl",
    "qwen3_vl",
    "mixtral",
    "gemma3",
    "glm4_moe",
    "granitemoe",
    "olmoe",
    "phi3",
    "smollm3",
}
"""Of the other models, only the tensors are compared.

Most of those need SGLang's kernels. MiniMax-M2 and OLMo 3 compute here, but already differ from
transformers after a start from files.
"""
KERNELS_OF_QWEN3_5 = (
    "fused_sigmoid_mul_cpu",
    "fused_qk_gemma_rmsnorm_cpu",
    "fused_qk_gemma_rmsnorm_with_gate_cpu",
    "fused_qkvzba_split_reshape_cat_contiguous_cpu",
)
"""Its file looks these up while it is imported."""


class ReceiverWithoutJob(SglangWeightReceiver):
    """Converts, checks and groups a model's tensors as if it had fetched them."""

    name = "policy"

    def __init__(self, arguments, model):
        model_config = model_batch.ModelConfig.from_server_args(arguments)
        self._manager = SimpleNamespace(model_config=model_config)
        self._converter = FileNameConverter(model_config.hf_config)
        published = model.state_dict()
        self._fetched = SharedVersion(locate_tensors(published, writable=False).layout, gpu=None)
        for name, (view,) in self._fetched.targets.views.items():
            view.copy_(published[name])

    def list_layers(self):
        return self._group_by_layer(self._take_tensors())


def make_arguments(name, folder):
    # Some models refuse torch's own attention, even if they never compute.
    attention_backend = "triton" if name in REFUSED | {"gpt_oss"} else "torch_native"
    arguments = model_batch.ServerArgs(
        model_path=folder,
        device="cpu",
        dtype="float32",
        attention_backend=attention_backend,
        sampling_backend="pytorch",
        grammar_backend="none",
        skip_tokenizer_init=True,
        max_total_tokens=512,
        max_running_requests=2,
        disable_overlap_schedule=True,
        enable_memory_saver=True,
        log_level="error",
    )
    arguments.resolve_once()
    return arguments


def skip_kv_cache_and_attention():
    """Have a model runner only load its model."""
    for step in ("alloc_memory_pool", "init_attention_backends", "init_cuda_graphs"):
        setattr(model_batch.ModelRunner, step, lambda runner: None)
    model_batch.ModelRunner.max_total_num_tokens = 0
    model_batch.mambaish_config = lambda config: None


class Runner:
    """SGLang's model runner, started from the files in a folder."""

    def __init__(self, name, folder):
        self.arguments = make_arguments(name, folder)
        self.can_generate = name in CAN_GENERATE
        if not self.can_generate:
            skip_kv_cache_and_attention()
        model_batch.get_tokenizer = lambda *args, **options: None
        ports = model_batch.PortArgs.init_new(self.arguments)
        self.bench, *_ = model_batch._load_rank_model(
            self.arguments, ports, gpu_id=0, tp_rank=0, set_cpu_affinity=False
        )
        self.runner = self.bench.torch_runner

    def update(self, model):
        updater = self.runner.weight_updater
        updater.begin_weight_update()
        for layer in ReceiverWithoutJob(self.arguments, model).list_layers():
            has_loaded, message = updater.update_weights_from_tensor(layer)
            assert has_loaded, message
        assert updater.end_weight_update(run_post_load=False) is None

    def release_and_resume(self):
        buffers = weight_updater._export_static_state(self.runner.model)
        torch_memory_saver.pause("weights")
        torch_memory_saver.resume("weights")
        weight_updater._import_static_state(self.runner.model, buffers)

    def check_answer(self, model):
        """Compare the next token's log-probabilities with transformers', if the CPU can."""
        if not self.can_generate:
            return
        self.bench.clear()
        requests = model_batch.prepare_synthetic_inputs_for_latency_test(1, len(PROMPT), [PROMPT])
        _, logits, _ = self.bench.extend(requests)
        expected = model(torch.tensor([PROMPT])).logits[0, -1]
        gap = (logits[0].log_softmax(-1) - expected.log_softmax(-1)).abs().max()
        assert gap < TOLERANCE, f"the log-probabilities differ by {gap:.1e}"

    def hash_tensors(self):
        return hash_tensors(self.runner.model)


def write_files(name, root):
    for version in (1, 2):
        make_model(name, version).save_pretrained(f"{root}/{version}")
    export_model(make_model(name, 2), f"{root}/export")


def load_from_files(name, folder):
    """Return the hashes of the tensors after a start from files of version 2."""
    runner = Runner(name, folder)
    runner.check_answer(make_model(name, 2))
    return runner.hash_tensors()


def check_refusal(name, folder):
    with pytest.raises(MisuseError, match="different head sizes"):
        ReceiverWithoutJob(make_arguments(name, folder), make_model(name, 2)).list_layers()


def check_updates(name, folder, expected):
    """Start from the files of version 1, and load version 2 before and after a release."""
    runner = Runner(name, folder)
    # SGLang derives some tensors at the first forward pass, and an update has to renew those.
    runner.check_answer(make_model(name, 1))
    assert list_differences(runner.hash_tensors(), expected)

    model = make_model(name, 2)
    runner.update(model)
    runner.check_answer(model)
    differences = list_differences(runner.hash_tensors(), expected)
    assert not differences, f"an update differs in {differences}"

    runner.release_and_resume()
    runner.update(model)
    lost = list_differences(runner.hash_tensors(), expected)
    assert bool(lost) == (name in NEEDS_BACKUP), f"a release has lost {lost}"
    if not lost:
        runner.check_answer(model)


def run_in_child(function, *args):
    """Call a function in a new process, since SGLang starts only once in each."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
        return child.submit(function, *args).result()


def check_model(name, root):
    """Run all checks of one model, and return what they have shown."""
    run_in_child(write_files, name, root)
    if name in REFUSED:
        run_in_child(check_refusal, name, f"{root}/1")
        return "its updates are refused"

    expected = run_in_child(load_from_files, name, f"{root}/2")
    run_in_child(check_updates, name, f"{root}/1", expected)
    exported = run_in_child(load_from_files, name, f"{root}/export")
    differences = list_differences(exported, expected)
    assert not differences, f"an export differs in {differences}"
    return f"all {len(expected)} tensors are equal"


def import_all_models():
    """Import the models that `run.py` leaves out, once for all children."""
    for kernel in KERNELS_OF_QWEN3_5:
        setattr(torch.ops.sgl_kernel, kernel, None)
    os.environ["SGLANG_DISABLED_MODEL_ARCHS"] = ""
    registry.import_model_classes.cache_clear()
    registry.ModelRegistry.register("sglang.srt.models", overwrite=True)


def main(names):
    transformers.logging.disable_progress_bar()
    import_all_models()
    gc.freeze()  # The stub of the memory saver would otherwise search all that was imported.
    failed = []
    for name in names:
        with tempfile.TemporaryDirectory() as root:
            try:
                print(f"{name}: {check_model(name, root)}", flush=True)
            except Exception:
                traceback.print_exc()
                failed.append(name)
    if failed:
        sys.exit(f"FAILED: {' '.join(failed)}")
    print(f"all {len(names)} models have passed")


if __name__ == "__main__":
    main(sys.argv[1:] or ALL_MODELS)
