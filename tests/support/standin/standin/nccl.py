"""Register gloo under the name of NCCL, and add the ways in which NCCL fails to connect."""

import ctypes
import inspect
import os
import weakref

import torch
import torch.distributed.distributed_c10d as c10d

from standin import gpu_identity
from standin.library import library

# These two are also in native/collectives.h.
ALL_RANKS = -1
ERROR_BYTES = 1024

create_plain_group = c10d._new_process_group_helper
connected_devices = weakref.WeakKeyDictionary()  # by process group


class ProcessGroupNCCL(c10d.ProcessGroupGloo):
    """torch registers this for "cuda" only, so a CPU tensor meets torch's own refusal."""

    class Options:
        def __init__(self, is_high_priority_stream=False):
            self.is_high_priority_stream = is_high_priority_stream
            self._timeout = c10d.default_pg_nccl_timeout

    def __init__(self, store, rank, size, options):
        super().__init__(store, rank, size, options._timeout)


def connect(group, device, peer=ALL_RANKS):
    """Do what NCCL does when a group first uses a device: compare the devices of the ranks."""
    if "cuda:nccl" not in c10d._world.pg_backend_config.get(group, ""):
        return
    if device in connected_devices.setdefault(group, set()):
        return
    if os.environ.get("NCCL_STANDIN_HANG") == "1":
        library.standin_hang()

    store = c10d.PrefixStore("standin", group.get_group_store())
    gpu_identity.publish(store, group.rank(), device)
    if peer == ALL_RANKS:
        gpu_identity.refuse_duplicates(store, range(group.size()))
        connected_devices[group].add(device)
    elif peer != group.rank() and store.check([str(peer)]):
        # Nobody waits for a peer, or a ring of `isend`s would never end. The later one fails.
        gpu_identity.refuse_duplicates(store, sorted([group.rank(), peer]))


@ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_int, ctypes.c_int, ctypes.c_void_p)
def connect_before_collective(group_name, device, peer, error_buffer):
    try:
        for group, name in list(c10d._world.pg_names.items()):
            if name == group_name.decode():
                connect(group, device, peer)
    except Exception as error:
        # An exception cannot pass through ctypes, so the library raises it anew.
        message = str(error).encode()[: ERROR_BYTES - 1] + b"\0"
        ctypes.memmove(error_buffer, message, len(message))


def create_group(*args, **kwargs):
    """Create a process group. One that is bound to a device connects at once, as in NCCL."""
    group, store = create_plain_group(*args, **kwargs)
    arguments = inspect.signature(create_plain_group).bind(*args, **kwargs).arguments
    device = arguments.get("device_id")
    if device is None or group is c10d.GroupMember.NON_GROUP_MEMBER:
        return group, store
    connect(group, device.index)
    return group, store


def install():
    c10d.ProcessGroupNCCL = ProcessGroupNCCL
    c10d._NCCL_AVAILABLE = True
    c10d.default_pg_nccl_timeout = c10d.default_pg_timeout / 3
    c10d._new_process_group_helper = create_group
    torch.distributed.ProcessGroupNCCL = ProcessGroupNCCL
    torch.cuda.nccl.version = lambda: (2, 29, 0)
    library.standin_set_connect(connect_before_collective)
