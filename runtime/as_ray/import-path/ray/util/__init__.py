"""Name the helpers of Ray core."""

from ray.util import actor_pool, metrics, scheduling_strategies

# As in Ray, the function `placement_group` hides the module of that name.
from ray.util.placement_group import (
    get_current_placement_group,
    get_placement_group,
    placement_group,
    placement_group_table,
    remove_placement_group,
)
from runtime.as_ray import refusals
from runtime.as_ray.actor_handle import list_named_actors
from runtime.as_ray.hosts import get_node_ip_address
from runtime.as_ray.util.actor_pool import ActorPool

__all__ = [
    "ActorPool",
    "actor_pool",
    "get_current_placement_group",
    "get_node_ip_address",
    "get_placement_group",
    "list_named_actors",
    "metrics",
    "placement_group",
    "placement_group_table",
    "remove_placement_group",
    "scheduling_strategies",
]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
