"""Name `ray.internal.free` at its newer place."""

from runtime.as_ray import refusals
from runtime.as_ray.values import free

__all__ = ["free"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
