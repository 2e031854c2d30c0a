"""Trainer on stand-in GPUs. This is a file of its own, since the stand-in fits only one torch."""

from importlib.util import find_spec
from pathlib import Path

from tests.libraries.launching import (
    EXPORT_SETTINGS,
    FORKING_TORCHRUN,
    LAUNCH_TIMEOUT_S,
    MAIN,
    RESTARTING_LAUNCHER,
    SHARE_IMPORTS,
    TORCHRUN_OPTIONS,
    run,
)
from tests.support.gpus import export_standin


def test_trainer_stops_and_resumes_with_fsdp_on_gpus(shell):
    # With this variable, asking whether there is a GPU does not start CUDA before the fork.
    torchrun = f"PYTORCH_NVML_BASED_CUDA_CHECK=1 python {FORKING_TORCHRUN} {TORCHRUN_OPTIONS}"
    run(
        shell,
        export_standin(2) + torchrun,
        "trainer_stops.check_stops_with_fsdp",
        "trainer_stops.check_experts_with_fsdp",
    )


def test_trainer_goes_on_from_held_steps_with_fsdp_and_float16(shell):
    run(shell, export_standin(2) + RESTARTING_LAUNCHER, "trainer_holds.check_on_gpus")


def test_trl_with_its_fsdp2_config_writes_the_model_that_accelerate_writes(shell, tmp_path):
    config = Path(find_spec("trl").origin).parent / "accelerate_configs" / "fsdp2.yaml"
    options = f"--config_file {config} --num_processes 2 --main_process_port 0"
    program = MAIN.parent / "sft_by_config.py"
    prelude = export_standin(2) + EXPORT_SETTINGS
    shell(f"{prelude}accelerate launch {options} {program} theirs", timeout=LAUNCH_TIMEOUT_S)
    launcher = f"peer-runtime launch {SHARE_IMPORTS} --max-restarts 1"
    output = shell(f"{prelude}{launcher} {options} {program} ours", timeout=LAUNCH_TIMEOUT_S)

    assert output.count("sharded layers: 1") == 2, output
    ours = (tmp_path / "ours" / "model.safetensors").read_bytes()
    assert ours == (tmp_path / "theirs" / "model.safetensors").read_bytes()
