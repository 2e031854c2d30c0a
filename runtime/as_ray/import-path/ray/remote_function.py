"""Name the class of remote functions."""

from runtime.as_ray import refusals
from runtime.as_ray.remote_function import RemoteFunction

__all__ = ["RemoteFunction"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
