"""Part of a plan."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from runtime.job import (
    JobSpec,
)
from runtime.plan.devices import get_device_request


def describe_roles(job: JobSpec) -> list[dict[str, Any]]:
    """What the control plane knows of each role (`control.roster.Role`)."""
    sets = {name: "+".join(sorted(together)) for together in job.collocations for name in together}
    return [
        {
            key: getattr(role, key)
            for key in ("name", "kind", "total", "per_group", "nproc_per_node", "driver")
        }
        | asdict(role.restart)
        | {
            "nnodes": role.nnodes and list(role.nnodes),
            "accelerator": get_device_request(role),
            "implied": role.resource.implied,
            "collocation": sets.get(role.name, ""),
            "join_timeout_s": role.node_group_failover[1] if role.node_group_failover else 0.0,
        }
        for role in job.roles.values()
    ]
