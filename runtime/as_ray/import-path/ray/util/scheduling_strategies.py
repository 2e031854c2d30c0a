"""Name the strategies that say where an actor or a task runs."""

from runtime.as_ray import refusals
from runtime.as_ray.placement import (
    NodeAffinitySchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)

__all__ = ["NodeAffinitySchedulingStrategy", "PlacementGroupSchedulingStrategy"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
