"""Name the function that gives this host's address."""

from runtime.as_ray import refusals
from runtime.as_ray.hosts import get_node_ip_address

__all__ = ["get_node_ip_address"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
