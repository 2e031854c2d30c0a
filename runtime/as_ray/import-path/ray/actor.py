"""Name the classes and functions of actors and of their handles."""

from runtime.as_ray import refusals
from runtime.as_ray.actor_class import ActorClass
from runtime.as_ray.actor_handle import ActorHandle, ActorMethod
from runtime.as_ray.decorator import method
from runtime.as_ray.runtime_context import exit_actor

__all__ = ["ActorClass", "ActorHandle", "ActorMethod", "exit_actor", "method"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
