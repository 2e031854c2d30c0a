"""Name the metrics, which are accepted and dropped."""

from runtime.as_ray import refusals
from runtime.as_ray.metrics import Counter, Gauge, Histogram, Metric

__all__ = ["Counter", "Gauge", "Histogram", "Metric"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
