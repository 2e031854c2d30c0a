"""Give verl a CPU platform and the rollout `transformers`, since it has neither.

verl imports this module in each process, because VERL_USE_EXTERNAL_MODULES names it. Nothing here
or in `cpu_rollout.py` depends on which `ray` is in use.
"""

import contextlib

import torch
from verl.plugin.platform import platform_manager
from verl.plugin.platform.platform_cuda import PlatformCUDA

GIB = 1 << 30


class CpuDeviceModule:
    """The part of `torch.cuda` that verl calls in this run."""

    def is_available(self):
        return True

    def get_device_name(self):
        return "CPU"

    def mem_get_info(self, device=None):
        return GIB, GIB

    def memory_allocated(self):
        return 0

    memory_reserved = memory_allocated
    max_memory_allocated = memory_allocated
    max_memory_reserved = memory_allocated

    def set_device(self, device):
        pass

    def synchronize(self):
        pass

    def empty_cache(self):
        pass


@platform_manager.PlatformRegistry.register(platform="cpu")
class CpuPlatform(PlatformCUDA):
    """A platform that computes on the CPU, but asks Ray for GPUs as its base class does."""

    device_name = "cpu"
    vendor_name = "none"
    device_module = CpuDeviceModule()

    def is_available(self):
        return True

    def current_device(self):
        return "cpu"

    def set_allocator_settings(self, settings):
        pass

    def communication_backend_name(self):
        return "gloo"

    def nvtx_range(self, msg):
        return contextlib.nullcontext()


def use_plain_gloo():
    """Replace the backend "cpu:gloo,cpu:gloo", which verl asks for and torch refuses."""
    init_process_group = torch.distributed.init_process_group

    def init_with_gloo(backend=None, **options):
        return init_process_group("gloo", **options)

    torch.distributed.init_process_group = init_with_gloo


def register_rollout():
    # These modules read the platform when they are imported, so it must be set before.
    from verl.workers.rollout import base, replica

    def load_replica_class():
        from cpu_rollout import TransformersReplica

        return TransformersReplica

    base._ROLLOUT_REGISTRY["transformers", "async"] = "cpu_rollout.ServerAdapter"
    replica.RolloutReplicaRegistry.register("transformers", load_replica_class)


platform_manager.set_platform(CpuPlatform())
use_plain_gloo()
register_rollout()
