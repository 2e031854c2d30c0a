"""Stand in for the package `ray`. This is a part of peer-runtime, and not Ray.

The modules of this package only name what `runtime.as_ray` defines.
"""

from ray import _find_runtime  # noqa: F401 - it must come first

# isort: split
from ray import (
    _private,
    actor,
    cloudpickle,
    exceptions,
    internal,
    job_config,
    remote_function,
    runtime_context,
    runtime_env,
    types,
    util,
)
from runtime.as_ray import refusals
from runtime.as_ray.actor_handle import get_actor, kill
from runtime.as_ray.calling.results import DynamicObjectRefGenerator, ObjectRefGenerator
from runtime.as_ray.decorator import method, remote
from runtime.as_ray.hosts import available_resources, cluster_resources, nodes
from runtime.as_ray.metrics import ServeProbe
from runtime.as_ray.object_ref import ObjectRef
from runtime.as_ray.runtime_context import get_gpu_ids, get_runtime_context
from runtime.as_ray.session import init, is_initialized, shutdown
from runtime.as_ray.values import cancel, get, put, wait
from runtime.base import ray_path

__version__ = "2.60.0"
"""The version of Ray whose behaviour this package follows."""

__all__ = [
    "DynamicObjectRefGenerator",
    "ObjectID",
    "ObjectRef",
    "ObjectRefGenerator",
    "_private",
    "actor",
    "available_resources",
    "cancel",
    "cloudpickle",
    "cluster_resources",
    "exceptions",
    "get",
    "get_actor",
    "get_gpu_ids",
    "get_runtime_context",
    "init",
    "internal",
    "is_initialized",
    "job_config",
    "kill",
    "method",
    "nodes",
    "put",
    "remote",
    "remote_function",
    "runtime_context",
    "runtime_env",
    "serve",
    "shutdown",
    "timeline",
    "types",
    "util",
    "wait",
]

ObjectID = ObjectRef
"""Ray keeps this older name for compatibility."""
serve = ServeProbe()
timeline = refusals.make_refusing_function(
    "ray.timeline()", "see what the job does with `peer-runtime dashboard`, `why` and `stack`"
)
__getattr__ = refusals.make_missing_attribute_hook(__name__)

ray_path.announce_outside_of_jobs()
