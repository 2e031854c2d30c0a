"""Hold the module of Ray's commands, of which frameworks call one."""

from runtime.as_ray import refusals

__getattr__ = refusals.make_missing_attribute_hook(__name__)
