"""Name the class of a `runtime_env`."""

from runtime.as_ray import refusals
from runtime.as_ray.runtime_env import RuntimeEnvDict as RuntimeEnv

__all__ = ["RuntimeEnv"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
