"""Name the classes of actors and of their handles."""

from runtime.as_ray import refusals
from runtime.as_ray.actor_class import ActorClass
from runtime.as_ray.actor_handle import ActorHandle, ActorMethod

__all__ = ["ActorClass", "ActorHandle", "ActorMethod"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
