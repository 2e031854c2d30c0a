"""Compare the ranks' variables under `accelerate launch` with those that our launcher plans.

All lines run in one process, since importing accelerate costs more than all the rest.
"""

import os
import sys
import types
from importlib.resources import files
from pathlib import Path

from accelerate.commands import launch

from runtime.launcher.accelerate_config import (
    AccelerateLaunch,
    apply_accelerate_launch,
    list_accelerate_arguments,
)
from runtime.launcher.accelerate_probe import describe_launch
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.prepare import prepare_plan
from runtime.plan.plan import Facts
from runtime.plan.worker_env import WorkerStart, make_worker_env
from tests.support.facts import add_launch_kind

CONFIGS = files("trl") / "accelerate_configs"
LINES = [
    f"--config_file {CONFIGS}/multi_gpu.yaml --num_processes 2 --mixed_precision fp16",
    f"--config_file {CONFIGS}/fsdp1.yaml --num_processes 2 --fsdp_offload_params true",
    f"--config_file {CONFIGS}/fsdp2.yaml --num-processes=3",
    f"--config_file {CONFIGS}/zero3.yaml --num_processes 2 --gradient_accumulation_steps 4",
    f"--config_file {CONFIGS}/single_gpu.yaml",
    "--use_deepspeed --zero_stage 2 --num_processes 2",
]
COMPARED = ("ACCELERATE_", "FSDP_", "PARALLELISM_", "PYTHONPATH", "OMP_", "RANK", "LOCAL_", "WORLD")
OPTIONS_FOR_OTHER_PLATFORMS = ("--tpu", "--no_tpu", "--vm", "--env", "--aws", "--mpirun")


def select(env):
    return {name: value for name, value in env.items() if name.startswith(COMPARED)}


def run_accelerate(line):
    """Return the variables of each rank that accelerate starts."""
    program = ["sh", "-c", "env -0 > rank$RANK.env"]
    argv = [*line.split(), "--main_process_port=0", "--no_python", *program]
    launch.launch_command(launch.launch_command_parser().parse_args(argv))
    envs = []
    for path in list(Path().glob("*.env")):
        assignments = path.read_text().removesuffix("\0").split("\0")
        envs.append(select(dict(assignment.split("=", 1) for assignment in assignments)))
        path.unlink()
    return sorted(envs, key=lambda env: env.get("RANK"))


def plan_ours(line):
    """Return the variables of each rank, for hosts that inherit nothing of accelerate's."""
    options = parse_options([*line.split(), "train.py"], {})
    answer = AccelerateLaunch(**describe_launch(list_accelerate_arguments(options)))
    options = apply_accelerate_launch(options, answer)
    plan = prepare_plan(options, add_launch_kind(Facts("job"), options))
    inherited = {name: value for name, value in os.environ.items() if "ACCELERATE" not in name}
    start = WorkerStart()
    return [select(make_worker_env(worker.env, inherited, start)) for worker in plan.launches]


def check_lines():
    # On one machine, accelerate needs nothing of DeepSpeed but this name.
    runner = types.SimpleNamespace(DEEPSPEED_ENVIRONMENT_NAME=".deepspeed_env")
    sys.modules["deepspeed.launcher.runner"] = runner
    launch.is_deepspeed_available = lambda: True

    os.environ["ACCELERATE_MIXED_PRECISION"] = "bf16"  # This is what most of the configs say too.
    for line in LINES:
        expected = run_accelerate(line)
        planned = plan_ours(line)
        assert expected
        assert planned == expected, (line, planned, expected)


def check_options():
    for action in launch.launch_command_parser()._actions:
        for name in action.option_strings:
            if name.replace("-", "_").replace("__", "--").startswith(OPTIONS_FOR_OTHER_PLATFORMS):
                continue
            value = {"rdzv_backend": "c10d", "rdzv_conf": "a=1"}.get(action.dest, "1")
            arguments = [] if action.nargs == 0 else [value]
            options = parse_options([name, *arguments, "train"], {})
            assert options.help or options.entry.target == "train", name


check_options()
check_lines()
