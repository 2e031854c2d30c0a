"""Name the older form of the options of `init`."""

from runtime.as_ray import refusals
from runtime.as_ray.options import JobConfig

__all__ = ["JobConfig"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
