"""Check `fetch = "changes"` with real vLLM on a second test host.

No test starts this, since vLLM is no dependency. Run it as root, from the clone, with a Python that
has vLLM and this package:

    python -m tests.by_hand.vllm_changes

It prints a line for each version, and exits with 0 if the engine's answers are the trainer's.
"""

import json
import sys
import tempfile
from pathlib import Path

import runtime
from tests.by_hand.vllm_weights import TOLERANCE, Trainer, save_tiny_model
from tests.support.hosts import make_testbed

CHANGED_SHARE = 0.015
JOB_FILE = """
[config]
model = {model}
dtype = "float32"
max_model_len = 512
enforce_eager = true
weight_transfer_config = {{ backend = "peer_runtime" }}

[roles.trainer]
entry = "tests.by_hand.vllm_changes:train_and_check"
restart = {{ max = 0 }}

[roles.rollout]
entry = "tests.by_hand.vllm_weights:LlmRollout"
driver = false
restart = {{ max = 0 }}
"""
ENV = {
    "RUNTIME_WEIGHTS_FETCH": "changes",
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
}


def train_and_check():
    import torch

    trainer = Trainer()
    engine = runtime.RoleGroup("rollout")[0]
    model_bytes = sum(parameter.nbytes for parameter in trainer.model.parameters())

    def measure_gap():
        _, logprobs = engine.call("answer").result()
        _, expected = trainer.answer()
        return max(abs(a - b) for a, b in zip(logprobs, expected, strict=True))

    for version in range(1, 7):
        for parameter in trainer.model.parameters():
            is_changed = torch.rand_like(parameter) < CHANGED_SHARE
            parameter += 0.05 * is_changed * torch.randn_like(parameter)
        gap_before = measure_gap()
        update = engine.call("update", "policy", min_version=version)
        report = trainer.senders["policy"].publish(version, wait="rollout")
        assert update.result() == version
        gap = measure_gap()
        models = report.received_bytes / model_bytes
        print(f"CHECK version {version}: {models:.3f} models, gap {gap_before:.1e} -> {gap:.1e}")
        assert gap < TOLERANCE < gap_before
        assert version == 1 or models < 0.05


def main():
    with tempfile.TemporaryDirectory() as name, make_testbed(Path(name), 2) as hosts:
        folder = Path(name)
        save_tiny_model(folder / "model", "qwen2")
        (folder / "job.toml").write_text(JOB_FILE.format(model=json.dumps(f"{folder}/model")))
        (folder / "hosts").write_text("host1 slots=1 role=trainer\nhost2 slots=1 role=rollout\n")
        exports = [f"-x{key}={value}" for key, value in ENV.items()]
        program = [sys.executable, "-m", "runtime"]
        options = {"cwd": folder, "env": {"PYTHONPATH": str(Path.cwd())}}
        launch = ["launch", "--job=job.toml", "--hostfile=hosts", "--log-dir=logs", *exports]
        exit_code = hosts.popen("host1", *program, *launch, **options).wait()
        hosts.popen("host1", *program, "why", "logs/latest", **options).wait()
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
