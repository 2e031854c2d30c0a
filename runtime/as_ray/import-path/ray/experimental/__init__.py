"""Hold the one experimental module of Ray that frameworks use."""

from runtime.as_ray import refusals

__getattr__ = refusals.make_missing_attribute_hook(__name__)
