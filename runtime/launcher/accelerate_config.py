"""Turn accelerate's config file and options into the sizes and the variables of a launch.

accelerate itself computes them, in a child process (`accelerate_probe.py`). The variables become
part of the job, so they reach every host and every restarted worker.
"""

from __future__ import annotations

import json
import os
import pickle
import subprocess
import sys
from dataclasses import dataclass, replace

from runtime.base import pythons
from runtime.errors import ConfigError
from runtime.job import JobSpec, Restart, RoleSpec
from runtime.launcher import slurm
from runtime.launcher.command_line.options import LaunchOptions
from runtime.launcher.host_selection import has_named_hosts
from runtime.launcher.prepare import derive_job_name
from runtime.plan.devices import MASK_VARIABLE

_PROBE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "accelerate_probe.py")
_MASTER_VARIABLES = ("MASTER_ADDR", "MASTER_PORT")


@dataclass(frozen=True)
class AccelerateLaunch:
    """Describes the job that `accelerate launch` would start, by the names of its options."""

    env: dict[str, str]
    is_distributed: bool
    """If not, accelerate starts one plain process, whatever `num_processes` says."""
    num_processes: int
    num_machines: int
    machine_rank: int
    main_process_ip: str | None
    main_process_port: int
    """This is 0 if any port will do."""
    gpu_ids: str | None
    hostfile: str | None = None
    include: str | None = None
    exclude: str | None = None


def add_accelerate_settings(options: LaunchOptions) -> LaunchOptions:
    """Return `options` with what their config file and their options of accelerate mean.

    Raise `ConfigError` for what accelerate refuses.
    """
    # Check the file here. accelerate would report that it is missing only after importing torch,
    # and would then advise using its default config.
    if options.accelerate_config and not os.path.exists(options.accelerate_config):
        raise ConfigError(f"--config_file: no such file: {options.accelerate_config}")
    return apply_accelerate_launch(options, _ask_accelerate(options))


def list_accelerate_arguments(options: LaunchOptions) -> list[str]:
    """Return the arguments for accelerate's parser."""
    arguments = list(options.accelerate_args)
    if options.accelerate_config:
        arguments.append(f"--config_file={options.accelerate_config}")
    if _has_own_count(options):
        # Pass a count of at least 2, although our own flags decide the real one. accelerate
        # requires --num_processes if the config has none, and refuses 1 with --multi_gpu.
        count = options.total or options.nproc_per_node
        arguments.append(f"--num_processes={max(count, 2) if isinstance(count, int) else 2}")
    return arguments


def _ask_accelerate(options: LaunchOptions) -> AccelerateLaunch:
    python = options.python or sys.executable
    try:
        # -P keeps the probe's own folder out of `sys.path`. Otherwise the launcher's modules in
        # that folder would shadow other modules of the same names.
        probe = subprocess.run(
            [*pythons.split_command(python), "-P", _PROBE, *list_accelerate_arguments(options)],
            env={**os.environ, **options.env},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
        )
    except OSError as error:
        raise ConfigError(
            f"cannot run {python} here to read accelerate's settings: {error.strerror}"
        ) from None

    # Libraries print to both streams while they are imported, so only the last line counts.
    if probe.returncode:
        _, _, complaint = probe.stderr.strip().rpartition("\n")
        if "No module named 'accelerate'" in complaint:
            complaint = f"it is not installed for {python}; install it, or give --python"
        raise ConfigError(f"accelerate: {complaint or f'exit code {probe.returncode}'}")
    answer = probe.stdout.splitlines()[-1]
    return AccelerateLaunch(**json.loads(answer))


def apply_accelerate_launch(options: LaunchOptions, launch: AccelerateLaunch) -> LaunchOptions:
    """Fill in what our own flags have left open. Raise `ConfigError`."""
    if options.nnodes is None and (options.node_rank or 0) >= launch.num_machines:
        raise ConfigError(
            f"--node-rank {options.node_rank}: must be less than accelerate's num_machines "
            f"({launch.num_machines})"
        )

    # Drop accelerate's master address and port, which may be mere defaults. The options that are
    # filled in below decide where the ranks meet.
    env = {name: value for name, value in launch.env.items() if name not in _MASTER_VARIABLES}
    options = replace(options, accelerate_env=env)
    if launch.gpu_ids:
        # Set CUDA_VISIBLE_DEVICES ourselves. accelerate chooses the variable by the kind of device
        # on this host, and a login node has no device.
        options = replace(options, env={MASK_VARIABLE: launch.gpu_ids, **options.env})
    if not launch.is_distributed and not _has_own_count(options):
        return _add_plain_process(options, launch)

    if launch.hostfile and not has_named_hosts(options):
        options = replace(options, hostfile=launch.hostfile)
    if (launch.include or launch.exclude) and not (options.include or options.exclude):
        options = replace(options, include=launch.include, exclude=launch.exclude)
    if options.master_port is None and launch.main_process_port:
        options = replace(options, master_port=launch.main_process_port)

    if launch.num_machines > 1:
        options = _add_machines(options, launch)
    if _has_own_count(options) or launch.include or launch.exclude:
        # Ignore accelerate's `num_processes` if our own flags give a count. Ignore it with
        # --include or --exclude too, since DeepSpeed then uses every slot that they select.
        return options
    if options.nnodes is None and has_named_hosts(options):
        return replace(options, total=launch.num_processes)

    nnodes = options.nnodes or (1, 1)
    machine_count = launch.num_machines if launch.num_machines > 1 else nnodes[1]
    if launch.num_processes < machine_count:
        raise ConfigError(
            f"accelerate's num_processes is {launch.num_processes}, for {machine_count} machines: "
            "it counts the workers of all hosts; give --num_processes or --nproc-per-node"
        )
    return replace(options, nnodes=nnodes, nproc_per_node=launch.num_processes // machine_count)


def _has_own_count(options: LaunchOptions) -> bool:
    return options.total is not None or options.nproc_per_node is not None


def _add_machines(options: LaunchOptions, launch: AccelerateLaunch) -> LaunchOptions:
    """Return `options` with the number of machines, and with where they meet."""
    nnodes = options.nnodes or (launch.num_machines, launch.num_machines)
    if options.standalone and nnodes[0] > 1:
        raise ConfigError(f"--standalone: is one host, but num_machines says {nnodes[0]}")
    if launch.machine_rank >= launch.num_machines:
        raise ConfigError(
            f"accelerate's machine_rank is {launch.machine_rank}: "
            f"must be less than num_machines ({launch.num_machines})"
        )

    master_addr = options.master_addr or launch.main_process_ip
    node_rank = options.node_rank
    # Take `machine_rank` as the node rank only if it is above 0, or if there is a master address.
    # Every config has a `machine_rank`, 0 by default, even if a single command starts all hosts.
    if node_rank is None and (master_addr or launch.machine_rank):
        node_rank = launch.machine_rank
    return replace(options, nnodes=nnodes, master_addr=master_addr, node_rank=node_rank)


def _add_plain_process(options: LaunchOptions, launch: AccelerateLaunch) -> LaunchOptions:
    """Return `options` with a job of one process that has no RANK, as accelerate would start it.

    With that variable, libraries would set up a process group and use only one GPU.
    """
    _, most_nodes = options.nnodes or (1, 1)
    if options.nnodes is None and slurm.uses_allocation(options, os.environ):
        most_nodes = len(slurm.list_step_nodes(os.environ))
    has_several_machines = launch.num_machines > 1 or most_nodes > 1
    if has_several_machines or has_named_hosts(options) or options.launcher == slurm.NAME:
        raise ConfigError(
            "accelerate starts one process with these settings, on this machine; for several, "
            "give --multi_gpu or a distributed config, or write -n N"
        )

    assert options.entry is not None  # `parse_options` refuses a launch without one.
    role = RoleSpec(
        options.role,
        "simple",
        options.entry,
        restart=Restart("one", options.max_restarts, has_default_max=not options.max_restarts),
        init_process_group=options.init_process_group,
        rank_variables=False,
    )
    job = JobSpec(derive_job_name(role), {role.name: role}, config=pickle.dumps({}), node_num=1)
    return replace(options, job=job)
