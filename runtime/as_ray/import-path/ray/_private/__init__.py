"""Name those inner parts of Ray that frameworks use."""

from ray._private import internal_api, services, state, worker
from runtime.as_ray import refusals

__all__ = ["internal_api", "services", "state", "worker"]
__getattr__ = refusals.make_missing_attribute_hook(__name__)
