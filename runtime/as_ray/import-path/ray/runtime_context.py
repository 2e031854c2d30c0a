"""Name the runtime context."""

from runtime.as_ray import refusals
from runtime.as_ray.runtime_context import RuntimeContext, get_runtime_context

__all__ = ["RuntimeContext", "get_runtime_context"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
