"""Check `VllmWeightReceiver(sharded=True)` in a whole `LLM`, on two GPUs or on the CPU.

    peer-runtime launch --nproc-per-node 2 tests/by_hand/vllm_slices/check_engine.py [ARCHITECTURE]

The engine starts from the files of some weights, gets others, and then the first ones as slices.
It must then have its first parameters again, and generate as it did at first. On GPUs it must also
do so with its CUDA graphs, and after a deep sleep. That part has never run.
"""

import os
import sys
import tempfile

import torch
from models import make_model, prepare_vllm, read_bits
from vllm import LLM, SamplingParams

import runtime
from runtime.integrations.vllm import VllmWeightReceiver

ARCHITECTURE = sys.argv[1] if sys.argv[1:] else "qwen3_moe"
HAS_GPUS = torch.cuda.device_count() > 0


def observe(llm):
    """Return this rank's parameters, and the tokens that the engine generates."""
    [bits] = llm.apply_model(read_bits)
    greedy = SamplingParams(temperature=0, max_tokens=16, ignore_eos=True, detokenize=False)
    [output] = llm.generate({"prompt_token_ids": list(range(5, 25))}, greedy)
    return bits, list(output.outputs[0].token_ids)


def main(folder):
    os.environ.update(
        VLLM_ENABLE_V1_MULTIPROCESSING="0",
        VLLM_NO_USAGE_STATS="1",
        VLLM_HOST_IP="127.0.0.1",
        VLLM_CPU_KVCACHE_SPACE="1",
        VLLM_CPU_OMP_THREADS_BIND="nobind",
    )
    prepare_vllm()
    original = make_model(ARCHITECTURE, version=0)
    original.save_pretrained(folder)
    llm = LLM(
        folder,
        tensor_parallel_size=2,
        distributed_executor_backend="external_launcher",
        seed=0,
        enforce_eager=not HAS_GPUS,
        enable_sleep_mode=HAS_GPUS,
        gpu_memory_utilization=0.3,
        max_model_len=128,
        skip_tokenizer_init=True,
        weight_transfer_config={"backend": "peer_runtime"},
    )
    [transfer] = llm.collective_rpc(lambda worker: worker.weight_transfer_engine)
    sender = runtime.WeightSender("policy", original)
    receiver = VllmWeightReceiver("policy", llm, sharded=True)
    first_bits, first_tokens = observe(llm)
    first_samples = transfer._sample_weights()

    sender.publish(1, tensors=make_model(ARCHITECTURE, version=1))
    receiver.update(min_version=1)
    whole_bytes = transfer.weights._receiver.received_bytes
    assert transfer._sample_weights() != first_samples
    _, other_tokens = observe(llm)
    assert other_tokens != first_tokens

    sender.publish(2, tensors=original)
    receiver.update(min_version=2)
    sliced_bytes = transfer.weights._receiver.received_bytes
    receiver.update()  # Nothing is new, so this must leave the model alone.
    assert observe(llm) == (first_bits, first_tokens)
    assert transfer._sample_weights() == first_samples
    assert sliced_bytes < 0.55 * whole_bytes

    if HAS_GPUS:
        llm.sleep(level=2)
        llm.wake_up()
        receiver.update()
        # The rows with which vLLM pads the vocabulary are undefined now.
        _, tokens = observe(llm)
        assert tokens == first_tokens
    print(f"passed, with {sliced_bytes} bytes instead of {whole_bytes}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as model_folder:
        main(model_folder)
