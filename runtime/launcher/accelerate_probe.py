"""Ask accelerate what `accelerate launch ARGUMENTS` would start, and print the answer as JSON.

accelerate imports torch, which a launcher must not. So `accelerate_config.py` runs this file as a
script, in the workers' Python. All that we assume about accelerate's launcher stands here.

We ask because a table of our own would lag behind accelerate's releases. The variables in the
answer become the job's `global_env`, which every host and every restart gets.
"""

from __future__ import annotations

import json
import os
import sys
from argparse import Namespace
from collections.abc import Callable
from typing import Any


def describe_launch(arguments: list[str]) -> dict[str, Any]:
    """Return the fields of an `AccelerateLaunch`, by the steps of accelerate's `launch_command`."""
    from accelerate.commands import launch

    parser = launch.launch_command_parser()
    args = parser.parse_args([*arguments, "script.py"])
    args, config, is_precision_from_config = launch._validate_launch_command(args)
    if args.tpu or (config and config.compute_environment != "LOCAL_MACHINE"):
        raise ValueError("jobs on TPUs and on SageMaker need `accelerate launch` itself")

    uses_several_gpus = args.multi_gpu or args.use_fsdp or args.use_megatron_lm
    is_distributed = bool(args.use_deepspeed or uses_several_gpus) and not args.cpu
    chosen_port = args.main_process_port
    if not is_distributed:
        if args.mpirun_hostfile:
            raise ValueError("remove mpirun_config, and give --hostfile and -n in its place")
        env = _collect_variables(lambda: launch.prepare_simple_launcher_cmd_env(args)[1])
    elif args.use_deepspeed:
        # List the settings that come from accelerate's config, as `accelerate launch` does. If
        # DeepSpeed has a config file of its own, accelerate's plugin uses the list to refuse the
        # settings that belong in that file.
        fields = list(config.deepspeed_config) if config else []
        if is_precision_from_config:
            fields.append("mixed_precision")
        args.deepspeed_fields_from_accelerate_config = ",".join(fields)
        env = _collect_variables(lambda: launch.prepare_deepspeed_cmd_env(args)[1])
    else:
        env = _collect_variables(lambda: launch.prepare_multi_gpu_env(args))

    if is_distributed and not launch.check_cuda_p2p_ib_support():
        for name in ("NCCL_P2P_DISABLE", "NCCL_IB_DISABLE"):
            env[name] = os.environ.get(name, "1")
    # If the chosen port is taken and the job has one machine, accelerate sets `standalone` and uses
    # any free port. Do the same.
    if getattr(args, "standalone", False):
        chosen_port = None
    return {
        "env": env,
        "is_distributed": is_distributed,
        "num_processes": int(args.num_processes),
        "num_machines": int(args.num_machines),
        "machine_rank": int(args.machine_rank or 0),
        "main_process_ip": args.main_process_ip,
        "main_process_port": int(chosen_port or 0),
        "gpu_ids": None if args.gpu_ids == "all" else args.gpu_ids,
        **_describe_deepspeed_hosts(args),
    }


def _collect_variables(prepare_env: Callable[[], dict[str, str]]) -> dict[str, str]:
    """Return the variables that `prepare_env` sets in its copy of the environment.

    It runs in an empty one. A comparison would miss a variable that this host has with the same
    value already, and which other hosts need all the same.
    """
    inherited = dict(os.environ)
    python_path = inherited.get("PYTHONPATH")
    os.environ.clear()
    if python_path is not None:
        # Keep PYTHONPATH, since accelerate adds a folder to its value for DeepSpeed.
        os.environ["PYTHONPATH"] = python_path
    try:
        env = prepare_env()
    finally:
        os.environ.update(inherited)
    if env.get("PYTHONPATH") == python_path:
        env.pop("PYTHONPATH", None)
    return env


def _describe_deepspeed_hosts(args: Namespace) -> dict[str, str | None]:
    """Return the hosts on which accelerate would have DeepSpeed start the job, if it would."""
    is_started_on_each_node = args.deepspeed_multinode_launcher in ("standard", "nossh")
    if not args.use_deepspeed or args.num_machines == 1 or is_started_on_each_node:
        return {}
    return {
        "hostfile": args.deepspeed_hostfile,
        "include": None if args.deepspeed_exclusion_filter else args.deepspeed_inclusion_filter,
        "exclude": args.deepspeed_exclusion_filter,
    }


if __name__ == "__main__":
    try:
        description = describe_launch(sys.argv[1:])
    except Exception as error:  # noqa: BLE001 - accelerate refuses with errors of many types
        sys.exit(" ".join(f"{type(error).__name__}: {error}".split()))
    sys.stdout.write(f"\n{json.dumps(description)}\n")
    sys.stdout.flush()
    # Skip the exit handlers. The launcher reads the answer from our last line of output, and a
    # library might print another line at exit.
    os._exit(0)
