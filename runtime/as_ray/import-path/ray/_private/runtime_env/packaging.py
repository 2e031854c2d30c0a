"""Exist for the frameworks that import this module. No code is packaged here."""

from runtime.as_ray import refusals

__getattr__ = refusals.make_missing_attribute_hook(__name__)
