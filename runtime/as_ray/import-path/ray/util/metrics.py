"""Name the metrics, which are accepted and dropped."""

from runtime.as_ray import refusals
from runtime.as_ray.metrics import Gauge

__all__ = ["Gauge"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
