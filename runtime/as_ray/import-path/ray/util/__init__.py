"""Name the helpers of Ray core."""

from runtime.as_ray import refusals
from runtime.as_ray.actor_handle import list_named_actors

__all__ = ["list_named_actors"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
