"""The agent example's job file, trainers and rollout workers, against the imitation of vLLM."""

import json
import os
import re
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from tests.support.gpus import standin_env
from tests.support.job import ROOT
from tests.support.quiet import assert_quiet

EXAMPLE = ROOT / "examples" / "verifiers_agent"
PROGRAMS = Path(__file__).with_name("verifiers_agent_programs")
WAIT_S = 240
PRELOAD = '["tests.support.without_torchao", "transformers.models.llama.modeling_llama"]'
OVERRIDES = [
    "config.tasks=32",
    "config.tasks_per_step=4",
    "config.group_size=2",
    "config.prefetch=1",
    "config.learning_rate=0.01",
    # With two servers, timing would decide whether the long episode's server gets another task.
    "roles.vllm.total=1",
    "roles.rollout.total=1",
    f"roles.trainer.preload={PRELOAD}",
    f"roles.rollout.preload={PRELOAD}",  # With the same list, the roles share one zygote.
]


def write_model(folder, width=16):
    """Write a random Llama of one layer, without the slow import of transformers."""
    config = {"model_type": "llama", "num_hidden_layers": 1, "num_attention_heads": 2}
    config |= dict.fromkeys(["vocab_size", "hidden_size", "intermediate_size"], width)
    layer = "model.layers.0"
    norms = ["model.norm", f"{layer}.input_layernorm", f"{layer}.post_attention_layernorm"]
    matrices = ["model.embed_tokens", "lm_head"]
    matrices += [f"{layer}.self_attn.{name}_proj" for name in "qkvo"]
    matrices += [f"{layer}.mlp.{name}_proj" for name in ("gate", "up", "down")]
    rng = np.random.default_rng(0)
    weights = {f"{name}.weight": rng.normal(0, 0.1, (width, width)) for name in matrices}
    weights |= {f"{name}.weight": np.ones(width) for name in norms}
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    save_file(weights, folder / "model.safetensors")


@pytest.mark.timeout(600)
def test_the_trainers_learn_while_an_episode_outlasts_updates(launch, tmp_path):
    ignored = shutil.ignore_patterns("out", "model")
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=ignored)
    shutil.copy(PROGRAMS / "environment.py", tmp_path)
    write_model(tmp_path / "model")
    env = standin_env(3)
    env["PYTHONPATH"] += os.pathsep + str(ROOT)
    env["PATH"] = f"{PROGRAMS}:{Path(sys.executable).parent}:{os.environ['PATH']}"

    job = launch("--job", "job.toml", *(f"--set={each}" for each in OVERRIDES), env=env)
    assert job.wait(WAIT_S) == 0, job.describe()
    assert_quiet(job.err)
    ages = [int(age) for age in re.findall(r"reward 0.50, age (\d+)", job.out)]
    assert len(ages) == 8
    assert max(ages) >= 2
    # Only the rewarded token counts as sampled, so the gap is its negative log-probability.
    gaps = [float(gap) for gap in re.findall(r"log-prob gap (\S+)", job.out)]
    assert gaps[-1] < gaps[0] - 1
