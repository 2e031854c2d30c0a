"""Name the functions that describe the job's hosts and placement groups."""

from types import SimpleNamespace

from runtime.as_ray import refusals
from runtime.as_ray.hosts import available_resources_per_node
from runtime.as_ray.placement_groups import describe_by_id

__all__ = ["available_resources_per_node", "state"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)

state = SimpleNamespace(
    available_resources_per_node=available_resources_per_node, placement_group_table=describe_by_id
)
