"""Name placement groups and their functions."""

from runtime.as_ray import refusals
from runtime.as_ray.placement_groups import (
    PlacementGroup,
    get_current_placement_group,
    get_placement_group,
    placement_group,
    placement_group_table,
    remove_placement_group,
)

__all__ = [
    "PlacementGroup",
    "get_current_placement_group",
    "get_placement_group",
    "placement_group",
    "placement_group_table",
    "remove_placement_group",
]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
