"""Real Megatron-Core trains on four stand-in GPUs, is killed, and resumes from memory."""

import json
import os
import re
import shlex
from pathlib import Path

import pytest

from tests.support.job import ROOT
from tests.support.large_trainers import make_large_trainers_env
from tests.support.quiet import assert_quiet

EXAMPLE = ROOT / "examples" / "megatron_gpt"
PROGRAMS = Path(__file__).with_name("programs")
PRELOAD = [
    "tests.support.without_torchao",
    "megatron.core.models.gpt.gpt_layer_specs",
    "runtime.checkpoint.manager",
    "transformers.models.llama.modeling_llama",
]

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def launch(shell):
    """Return a function that launches a job, which must succeed and give no warning."""
    env = make_large_trainers_env(4)
    env["PYTHONPATH"] = os.pathsep.join(map(str, [env["PYTHONPATH"], ROOT, EXAMPLE, PROGRAMS]))
    # Megatron would compile its fused operators, which the stand-in cannot run.
    env["TORCHDYNAMO_DISABLE"] = "1"
    # Its import asks whether there is a GPU. Without this, that starts CUDA and forbids a fork.
    env["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    variables = [f"{name}={value}" for name, value in env.items()]

    def launch(*options):
        command = ["env", *variables, "peer-runtime", "launch", *map(str, options)]
        output = shell(shlex.join(command), timeout=800)
        assert_quiet(output)
        return output

    return launch


def test_a_killed_training_resumes_bit_for_bit_and_other_layouts_are_refused(launch):
    seed = os.environ.get("MEGATRON_SEED", "1")
    options = ["--nproc-per-node=4", "--max-restarts=1", f"--preload={','.join(PRELOAD)}"]
    output = launch(*options, PROGRAMS / "megatron_resume.py", seed)
    assert output.count("all checks have passed") == 4, output


def test_the_example_survives_a_kill_and_its_engine_and_export_have_its_loss(launch, tmp_path):
    settings = [
        "config.steps=4",
        "config.dtype=float32",
        f"config.out={tmp_path}/out",
        "roles.trainer.entry=megatron_killed:train",
        f"roles.trainer.preload={json.dumps(PRELOAD)}",
        f"roles.engine.preload={json.dumps(PRELOAD)}",
    ]
    output = launch("--job", EXAMPLE / "job.toml", *(f"--set={each}" for each in settings))
    # Another rank may not have copied step 2 yet.
    assert re.search("resumed step [12]", output), output

    loss = float(re.search(r"step 4: the trainers' loss is (\S+)", output)[1])
    engine_loss = float(re.search(r"version 4: the engine's loss is (\S+)", output)[1])
    assert engine_loss == pytest.approx(loss, abs=1e-5)
    export_loss = float(re.search(r"the export's loss is (\S+)", output)[1])
    assert export_loss == pytest.approx(loss, abs=1e-5)
