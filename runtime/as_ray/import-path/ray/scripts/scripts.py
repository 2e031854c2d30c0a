"""Name the entry of the command `ray`, and the function that reports the memory of values."""

from runtime.as_ray import refusals
from runtime.as_ray.command import main
from runtime.as_ray.util.introspection import memory_summary

__all__ = ["main", "memory_summary"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
