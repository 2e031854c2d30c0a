"""Name the classes that Ray's own examples import from its compiled module."""

from runtime.as_ray import refusals
from runtime.as_ray.calling.results import ObjectRefGenerator
from runtime.as_ray.object_ref import ObjectRef

__all__ = ["ObjectRef", "ObjectRefGenerator"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
