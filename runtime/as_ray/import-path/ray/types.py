"""Name `ObjectRef` for annotations."""

from runtime.as_ray.object_ref import ObjectRef

__all__ = ["ObjectRef"]
