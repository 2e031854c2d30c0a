"""Every example with a model runs on stand-in GPUs, and its models are on them.

A number of GPUs is tried where the example does something else with it. The other tests of each
example run it without GPUs.
"""

import re
import shlex

import pytest
import torch

from tests.rl.job import SMALL, make_options
from tests.support.gpus import export_standin
from tests.support.job import ROOT
from tests.support.quiet import assert_quiet

EXAMPLES = ROOT / "examples"
LAUNCH = "peer-runtime launch --preload torch._dynamo"

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def run(shell, gpus):
    """Return a function that runs a healthy command on a machine with so many GPUs."""

    def run(command):
        output = shell(export_standin(gpus) + command, timeout=540)
        assert_quiet(output)
        return output

    return run


def find_devices(output, role=""):
    """Return the devices on which the workers of a role say that their models are, sorted."""
    return sorted(re.findall(rf"{role}.*?the model is on (cpu|cuda:\d)", output))


def find_change(output, figure):
    """Return the first and the last value of a figure, from an example's summary."""
    first, last = re.search(rf"{figure} ([\d.]+) -> ([\d.]+)", output).groups()
    return float(first), float(last)


@pytest.mark.parametrize("gpus", [1])
def test_sft_learns(run, tmp_path):
    output = run(f"python {EXAMPLES}/sft/run.py --fast --out out")
    assert find_devices(output, "trainer") == ["cuda:0"]
    assert find_devices(output, "evaluator") == ["cuda:0"]
    before, after = find_change(output, "held-out loss")
    assert before == pytest.approx(5.6, abs=0.2)
    assert after < 5.0
    saved = torch.load(tmp_path / "out" / "model.pt")
    assert {tensor.device.type for tensor in saved.values()} == {"cpu"}


@pytest.mark.parametrize(
    ("gpus", "trainers", "engines"), [(1, [0], [0, 0]), (8, [0, 1, 2, 3], [6, 7])]
)
def test_grpo_shares_one_gpu_or_spreads_over_many(run, trainers, engines):
    config = SMALL | {"prompts": 8, "epochs": 1, "evaluate_every": 2}
    output = run(f"peer-runtime launch {shlex.join(make_options(config, len(trainers)))}")
    assert "step 2: held-out reward" in output
    assert find_devices(output, "trainer") == [f"cuda:{index}" for index in trainers]
    assert find_devices(output, "engine") == [f"cuda:{index}" for index in engines]


@pytest.mark.parametrize("gpus", [1])
def test_grpo_as_one_program_takes_its_steps(run, gpus, write):
    """`tests/integration/cluster/test_worker_groups.py` shows that it learns."""
    # The whole warm-up takes a minute. This one ends at the first right answers.
    program = """
        from examples.grpo import one_program, settings

        one_program.SETTINGS = settings.Settings(warm_reward=0.002, warm_batch=16, groups=4)
        one_program.main(steps=2)
        """
    output = run(f"python {write('brief.py', program)}")
    assert "step 0: mean reward" in output
    kinds = [device.partition(":")[0] for device in find_devices(output)]
    assert kinds == ["cuda"] * 2 * gpus


def test_fsdp_resumes_on_another_number_of_ranks(shell):
    # The checkpoint goes from GPUs to the CPU, and back to fewer GPUs.
    runs = [(LAUNCH, 3, 8), ("torchrun --standalone", 2, 1), (LAUNCH, 1, 1)]
    fingerprint = None
    for step, (launcher, ranks, gpus) in enumerate(runs, start=2):
        command = f"{launcher} --nproc-per-node {ranks} {EXAMPLES}/fsdp/train.py --steps {step}"
        output = shell(export_standin(gpus) + command, timeout=540)
        assert_quiet(output)
        assert_a_gpu_each_or_the_cpu(output, ranks, gpus)
        if fingerprint is not None:
            assert f"resumed step {step - 1} on {ranks} ranks: {fingerprint}" in output
        fingerprint = re.search(rf"saved step {step} on {ranks} ranks: (\w+)", output)[1]


@pytest.mark.parametrize("gpus", [1, 2])
def test_the_script_for_torchrun_learns(run, gpus):
    output = run(f"{LAUNCH} --nproc-per-node 2 {EXAMPLES}/torchrun/train.py")
    assert_a_gpu_each_or_the_cpu(output, 2, gpus)
    first, second = re.search(r"loss by rank: ([\d.]+), ([\d.]+)", output).groups()
    assert max(float(first), float(second)) < 0.01


def assert_a_gpu_each_or_the_cpu(output, ranks, gpus):
    if ranks <= gpus:
        assert find_devices(output) == [f"cuda:{index}" for index in range(ranks)]
    else:
        assert find_devices(output) == ["cpu"] * ranks
        assert "using the CPU" in output
