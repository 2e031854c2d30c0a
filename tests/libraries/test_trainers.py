"""transformers, accelerate, TRL and Lightning, with the real libraries on a tiny model.

The imports cost more than the training, so each launch runs several tasks (`programs/main.py`).
"""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.libraries.launching import (
    FORKING_TORCHRUN,
    LAUNCH_TIMEOUT_S,
    MAIN,
    SETTINGS,
    SHARE_IMPORTS,
    TORCHRUN_OPTIONS,
    run,
)
from tests.support.job import ROOT

EACH_LIBRARY = "unchanged.train_with_each"
TRL = "preempted_trl.train"
LIGHTNING = "preempted_lightning.train"
STOPS = [
    "trainer_stops.check_stops",
    "trainer_stops.check_experts",
    "lightning_stops.check_stops",
    "lightning_stops.check_repeated_stops_with_plateau",
    "lightning_stops.check_sharded_model",
    "lightning_crashes.check_crashes",
]
CALLBACKS = ["callbacks.check_trainer", "callbacks.check_lightning"]

pytestmark = pytest.mark.timeout(2000)


@pytest.fixture(scope="module")
def under_torchrun(request, tmp_path_factory):
    """Run the tasks of all selected tests in one torchrun, and return its folder."""
    tests = [test for test in request.session.items if "under_torchrun" in test.fixturenames]
    tasks = [test.callspec.params["task"] for test in tests]
    folder = tmp_path_factory.mktemp("torchrun")
    torchrun = [sys.executable, FORKING_TORCHRUN, *TORCHRUN_OPTIONS.split()]
    variables = {"PYTHONPATH": str(ROOT), "HOME": str(folder), "TMPDIR": str(folder)}
    with open(folder / "output", "w") as output:
        process = subprocess.Popen(
            [*torchrun, MAIN, *tasks],
            cwd=folder,
            env=os.environ | SETTINGS | variables,
            stdout=output,
            stderr=output,
        )
    try:
        exit_code = process.wait(LAUNCH_TIMEOUT_S)
    finally:
        process.terminate()  # Unlike a kill, this ends the ranks too.
        process.wait()
    assert exit_code == 0, (folder / "output").read_text()
    return folder


def read_result(folder, task):
    return json.loads((folder / task / "result.json").read_text())


def wait_for_phase(job, shell, phase):
    """Wait until `status` shows both ranks in this phase, and return what it says of rank 0."""
    job.wait_for_text(f"paused in {phase}", count=2, timeout=LAUNCH_TIMEOUT_S)
    workers = []

    def is_shown():
        places = f"HOME={job.home} RUNTIME_TMPDIR={job.runtime_dir}"
        status = json.loads(shell(f"{places} peer-runtime status --json"))
        workers[:] = status["roles"]["default"]
        return [worker["phase"] for worker in workers] == [phase] * 2

    job.wait_until(is_shown, f"status showed the phase {phase}")
    return workers[0]


def preempt_last_task(launch, shell, folder, tasks, step, saved_step):
    """Launch the tasks, and stop the job in an evaluation. Return the metrics that it showed."""
    request = folder / tasks[-1] / "pause"
    request.parent.mkdir()
    request.touch()
    job = launch("-n", "2", SHARE_IMPORTS, MAIN, *tasks, env=SETTINGS)
    shown = wait_for_phase(job, shell, "evaluation")
    assert shown["step"] == step
    job.signal(signal.SIGTERM)
    wait_for_phase(job, shell, "saving")
    request.unlink()

    assert job.wait(LAUNCH_TIMEOUT_S) == 143, job.describe()
    assert f"committed step {saved_step} in" in job.err, job.describe()
    assert "Traceback" not in job.err, job.describe()
    assert not (folder / tasks[-1] / "result.json").exists(), "the program went on"
    return shown["metrics"]


@pytest.mark.parametrize("task", [EACH_LIBRARY])
def test_the_weights_are_those_of_torchrun_also_after_a_preemption(
    under_torchrun, task, launch, shell, tmp_path
):
    expected = read_result(under_torchrun, task)
    assert len(set(expected.values())) == 5

    metrics = preempt_last_task(launch, shell, tmp_path, [TRL], step=4, saved_step=4)
    assert metrics["loss"] > 0
    assert not {"sample", "histogram", "nothing", "step"} & metrics.keys()

    metrics = preempt_last_task(launch, shell, tmp_path, [TRL, LIGHTNING], step=6, saved_step=7)
    assert read_result(tmp_path, TRL) == {"steps": [5, 6, 7], "weights": expected["sft"]}
    assert list((tmp_path / TRL).glob("*/_held/.job")), "the job has not claimed its output_dir"
    saved_files = {path.name for path in (tmp_path / TRL / "adapter").glob("*.safetensors")}
    assert saved_files == {"adapter_model.safetensors"}
    assert metrics["val_loss"] > 0

    # Here each rank imports the libraries itself, as without options.
    run(shell, "peer-runtime launch -n 2", LIGHTNING, EACH_LIBRARY)
    resumed = read_result(tmp_path, LIGHTNING)
    assert resumed == {"steps": [8, 9], "weights": expected["lightning"]}
    assert read_result(tmp_path, EACH_LIBRARY) == expected


@pytest.mark.parametrize("task", STOPS)
def test_a_signal_to_one_rank_at_any_moment_loses_no_step(under_torchrun, task):
    """The checks are in the task, which gets a result only if they have passed."""
    assert read_result(under_torchrun, task) is None


@pytest.mark.parametrize("task", CALLBACKS)
def test_a_callback_from_an_old_pickle_reports_training_and_prediction(under_torchrun, task):
    """The checks are in the task, which gets a result only if they have passed."""
    assert read_result(under_torchrun, task) is None


def test_lightning_keeps_its_checkpoints_in_our_format(shell):
    run(shell, "python", "lightning_checkpoints.check_checkpoints")
