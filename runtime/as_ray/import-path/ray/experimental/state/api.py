"""Name the function that describes an actor."""

from runtime.as_ray import refusals
from runtime.as_ray.util.introspection import get_actor_state as get_actor

__all__ = ["get_actor"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
