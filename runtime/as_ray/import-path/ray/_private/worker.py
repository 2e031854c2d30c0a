"""Name the object that stands for this process."""

from runtime.as_ray import refusals
from runtime.as_ray.util.introspection import GlobalWorker

__all__ = ["GlobalWorker", "global_worker"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)

global_worker = GlobalWorker()
