"""Decide which kind of launch the options and the environment ask for.

`gather_facts` does that once, and all later steps read `Facts.launch_kind`. The options must be
complete by then: accelerate's config and `slurm_step.py` may still make a per-node launch of them.
"""

from __future__ import annotations

from collections.abc import Mapping

from runtime.launcher import per_node, slurm
from runtime.launcher.command_line.options import LaunchOptions
from runtime.plan.plan import LaunchKind


def decide_launch_kind(options: LaunchOptions, env: Mapping[str, str]) -> LaunchKind:
    """Return who starts the job's hosts. Raise `ConfigError`."""
    if options.slurm_step:
        return LaunchKind.PER_NODE
    if options.join is not None:
        return LaunchKind.JOINING
    if slurm.uses_allocation(options, env):
        return LaunchKind.ALLOCATION
    if slurm.needs_submission(options, env):
        return LaunchKind.SUBMISSION
    _, most_nodes = options.nnodes or (1, 1)
    if most_nodes > 1 and per_node.names_rendezvous(options):
        return LaunchKind.PER_NODE
    return LaunchKind.HOSTS
