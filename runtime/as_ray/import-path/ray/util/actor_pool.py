"""Name the pool of actors."""

from runtime.as_ray import refusals
from runtime.as_ray.util.actor_pool import ActorPool

__all__ = ["ActorPool"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
