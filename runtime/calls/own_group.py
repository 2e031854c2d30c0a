"""Find the ranks that a program has formed by itself, out of workers of several roles.

Ray's actors train in this way. Each is a role of one worker that gets none of torchrun's variables,
so the job takes each for rank 0 of 1.
"""

from __future__ import annotations

import sys
from typing import NamedTuple

from runtime.base import ranks
from runtime.calls import context


class OwnGroup(NamedTuple):
    """This worker as one of `world` ranks, of which the job knows nothing."""

    rank: int
    world: int


def find_own_group() -> OwnGroup | None:
    """Return the group that this worker's code has formed, if that is larger than its role."""
    spec = context.get_identity()
    if spec is None:
        return None
    role = spec.job.roles.get(spec.info.role)
    if role is None or role.rank_variables:
        return None
    group = _read_group()
    if group.world <= spec.info.world_size:
        return None
    return group


def _read_group() -> OwnGroup:
    """Return torch's default process group or, before there is one, what the variables announce."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return OwnGroup(distributed.get_rank(), distributed.get_world_size())
    return OwnGroup(ranks.get_rank(), ranks.get_world_size())
