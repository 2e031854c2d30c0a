"""Check weight sync into real SGLang. `tox -e sglang` runs this, and the trainers assert."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(1800)

SIZES = {
    "vocab_size": 128,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "max_position_embeddings": 512,
}
JOB = """
[roles.trainer]
entry = "trainer:{trainer}"
restart = {{ max = {restarts} }}

[roles.rollout]
entry = "rollout:{rollout}"
driver = false
restart = {{ max = {restarts} }}
"""


def run_job(folder, config, **fields):
    """Run `JOB` with a model of this config, and return its exit code and its output."""
    shutil.copytree(Path(__file__).with_name("programs"), folder, dirs_exist_ok=True)
    (folder / "model").mkdir()
    (folder / "model/config.json").write_text(json.dumps(SIZES | config))
    (folder / "job.toml").write_text(JOB.format(**fields))
    launch = [sys.executable, "-m", "runtime.launch", "--job", "job.toml", "--log-dir", "logs"]
    with open(folder / "output.txt", "w") as file:
        exit_code = subprocess.call(launch, cwd=folder, stdout=file, stderr=file)
    output = (folder / "output.txt").read_text()
    print(output)
    return exit_code, output


def test_ten_versions_with_a_kill_of_each_side(tmp_path):
    config = {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "tie_word_embeddings": True,
    }
    exit_code, output = run_job(
        tmp_path, config, trainer="KillingTrainer", rollout="BlockingRollout", restarts=1
    )
    assert exit_code == 0
    assert "a process of SGLang has died" in output
    assert "the rollout has stopped in order" in output


def test_an_update_follows_each_release_of_the_memory(tmp_path):
    config = {"model_type": "llama", "architectures": ["LlamaForCausalLM"]}
    exit_code, _ = run_job(
        tmp_path, config, trainer="TurnTakingTrainer", rollout="SleepingRollout", restarts=0
    )
    assert exit_code == 0


def test_the_constants_of_llama_4_survive_a_release_with_the_manuals_options(tmp_path):
    config = {
        "model_type": "llama4_text",
        "architectures": ["Llama4ForCausalLM"],
        "intermediate_size_mlp": 128,
        "num_local_experts": 2,
        "moe_layers": [],
        "interleave_moe_layer_step": 4,
    }
    exit_code, _ = run_job(
        tmp_path, config, trainer="ConstantsTrainer", rollout="RolloutWithBackup", restarts=0
    )
    assert exit_code == 0


def test_overlapping_requests_on_two_ranks_with_experts(tmp_path):
    config = {
        "model_type": "qwen3_moe",
        "architectures": ["Qwen3MoeForCausalLM"],
        "moe_intermediate_size": 64,
        "num_experts": 4,
        "num_experts_per_tok": 2,
    }
    _, output = run_job(
        tmp_path, config, trainer="OverlappingTrainer", rollout="AsyncRollout", restarts=0
    )
    assert "a process of SGLang has died" in output.partition("all answers were right")[2]
