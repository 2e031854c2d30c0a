"""Refuse Ray's collective operations. Frameworks import this module whether or not they use it."""

from runtime.as_ray import refusals

__getattr__ = refusals.make_missing_attribute_hook(__name__)


def _refuse(name):
    return refusals.make_refusing_function(f"ray.util.collective.{name}()", "use torch.distributed")


allgather = _refuse("allgather")
allreduce = _refuse("allreduce")
barrier = _refuse("barrier")
broadcast = _refuse("broadcast")
create_collective_group = _refuse("create_collective_group")
destroy_collective_group = _refuse("destroy_collective_group")
get_collective_group_size = _refuse("get_collective_group_size")
get_rank = _refuse("get_rank")
init_collective_group = _refuse("init_collective_group")
is_group_initialized = _refuse("is_group_initialized")
recv = _refuse("recv")
reduce = _refuse("reduce")
reducescatter = _refuse("reducescatter")
send = _refuse("send")
