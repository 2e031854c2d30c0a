"""Call and save while a process has no descriptor or thread left, and again when it has."""

import os
import resource
import socket
import struct
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

import runtime
from runtime.checkpoint.identity import identify_saver

LARGE = np.ones(2 << 20, np.uint8)


@runtime.rpc
def size(array):
    return len(array)


@runtime.rpc
async def size_async(array):
    return len(array)


@runtime.rpc(concurrency=2)
def size_in_pool(array):
    return len(array)


@runtime.rpc
def set_stack_size(size):
    threading.stack_size(size)


@contextmanager
def without_descriptors(pid):
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    # Not 0, since `poll` takes no more descriptors than the limit.
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, before[1]))
    try:
        yield
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, before)


def check_calls(group, pids):
    # The caller cannot connect.
    with without_descriptors(os.getpid()), pytest.raises(runtime.PeerLostError, match="ulimit -n"):
        group[1].call("size", b"").result(60)
    assert group[1].call("size", LARGE).result(60) == len(LARGE)

    # The caller gets no shared memory, and sends the bytes.
    with without_descriptors(os.getpid()):
        assert group[1].call("size", np.tile(LARGE, 4)).result(60) == 4 * len(LARGE)

    # The callee cannot take the descriptor of the argument.
    with without_descriptors(pids[1]), pytest.raises(runtime.PeerLostError, match="ulimit -n"):
        group[1].call("size", LARGE).result(60)
    assert group[1].call("size", LARGE).result(60) == len(LARGE)

    # The callee cannot accept.
    with without_descriptors(pids[2]), pytest.raises(runtime.PeerLostError, match="ulimit -n"):
        group[2].call("size", b"").result(60)


def check_queue(queue):
    queue.put(LARGE, timeout=60)
    with without_descriptors(os.getpid()), pytest.raises(runtime.PeerLostError, match="ulimit -n"):
        queue.get(1, timeout=60)
    [item] = queue.get(1, timeout=60)
    assert np.array_equal(item, LARGE)


def check_threads(member):
    member.call("set_stack_size", 1 << 60).result(60)
    for method in ("size_async", "size_in_pool"):
        with pytest.raises(runtime.errors.RuntimeFault, match="ulimit -u"):
            member.call(method, b"").result(60)
    member.call("set_stack_size", 0).result(60)
    for method in ("size_async", "size_in_pool"):
        assert member.call(method, b"abc").result(60) == 3


def find_agent():
    """Return the pid of the process that takes this worker's saves."""
    credentials = struct.Struct("3i")
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(identify_saver().agent_socket)
        found = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size)
    return credentials.unpack(found)[0]


def check_saves():
    checkpoints = runtime.CheckpointManager(sys.argv[1])
    checkpoints.save({"weights": LARGE}, 1, alone=True).committed.result(60)
    agent = find_agent()
    with without_descriptors(agent), pytest.raises(runtime.CheckpointError, match="ulimit -n"):
        checkpoints.save({"weights": LARGE}, 2, alone=True).committed.result(60)


def main():
    rank = runtime.current_worker().actor_info.rank
    # By files, since a call would make the links that are to fail.
    Path(f"pid{rank}").write_text(str(os.getpid()))
    queue = runtime.DataQueue("items", is_master=rank == 1)
    runtime.barrier("ready")
    if rank == 0:
        group = runtime.RoleGroup("default")
        check_calls(group, [int(Path(f"pid{rank}").read_text()) for rank in range(3)])
        check_threads(group[1])
        check_queue(queue)
        check_saves()
    runtime.barrier("done")


main()
