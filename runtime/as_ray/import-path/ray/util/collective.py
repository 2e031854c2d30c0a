"""Name the collective operations that frameworks use to send weights, and refuse the others."""

from runtime.as_ray import refusals
from runtime.integrations.ray_collective import (
    barrier,
    broadcast,
    destroy_collective_group,
    init_collective_group,
    is_group_initialized,
)

__all__ = [
    "barrier",
    "broadcast",
    "destroy_collective_group",
    "init_collective_group",
    "is_group_initialized",
]
__getattr__ = refusals.make_missing_attribute_hook(__name__)


def _refuse(name):
    return refusals.make_refusing_function(f"ray.util.collective.{name}()", "use torch.distributed")


allgather = _refuse("allgather")
allreduce = _refuse("allreduce")
create_collective_group = _refuse("create_collective_group")
get_collective_group_size = _refuse("get_collective_group_size")
get_rank = _refuse("get_rank")
recv = _refuse("recv")
reduce = _refuse("reduce")
reducescatter = _refuse("reducescatter")
send = _refuse("send")
