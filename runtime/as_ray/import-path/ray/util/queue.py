"""Name the queue that processes share, and its errors."""

from runtime.as_ray import refusals
from runtime.as_ray.util.shared_queue import Empty, Full, Queue

__all__ = ["Empty", "Full", "Queue"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
