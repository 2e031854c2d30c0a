"""Hold the modules on environments that frameworks import."""

from runtime.as_ray import refusals

__getattr__ = refusals.make_missing_attribute_hook(__name__)
