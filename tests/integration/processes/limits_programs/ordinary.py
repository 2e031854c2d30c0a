"""Use every way of passing data, in three ranks, with more buffers than there are descriptors."""

import errno
import os
import resource
import socket
import sys
from contextlib import contextmanager

import numpy as np

import runtime

MIB = 1 << 20
LIMIT = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
kept = []


def make(number, size=128 << 10):
    return np.full(size, number % 251, np.uint8)


def is_right(array, number):
    return array.min() == array.max() == number % 251


@runtime.rpc
def keep(array):
    kept.append(array)
    return array


@runtime.rpc
async def count(times):
    for number in range(times):
        yield make(number)


@runtime.rpc
def load_weights(weights, version):
    return all(is_right(array, version) for array in weights.values())


@contextmanager
def no_descriptor_can_pass():
    """Leave as many descriptors on their way as Linux allows this user."""
    sender, receiver = socket.socketpair()
    with sender, receiver, open(os.devnull) as file:
        sender.setblocking(False)
        while True:
            try:
                socket.send_fds(sender, [b"."], [file.fileno()] * 100)
            except OSError as error:
                if error.errno != errno.ETOOMANYREFS:
                    raise
                break
        yield


def pass_data(group, queue, times):
    calls = [group.call("keep", make(number)) for number in range(times)]
    for number, call in enumerate(calls):
        assert all(is_right(array, number) for array in call.result(120))

    items = list(group[1].stream("count", times))
    assert len(items) == times
    assert all(is_right(array, number) for number, array in enumerate(items))

    for number in range(times):
        queue.put(make(number), timeout=120)
    items = queue.get(times, timeout=120, min_size=times)
    assert all(is_right(array, number) for number, array in enumerate(items))

    weights = {"large": make(times, 4 * MIB), "small": make(times, 5000)}
    assert group.broadcast(weights, version=times).result(120) == [True] * 3


def main():
    assert os.geteuid() != 0
    rank = runtime.current_worker().actor_info.rank
    queue = runtime.DataQueue("items", is_master=rank == 2, size=2 * LIMIT)
    runtime.barrier("ready")
    if rank == 0:
        group = runtime.RoleGroup("default")
        pass_data(group, queue, LIMIT + 10)
        with no_descriptor_can_pass():
            pass_data(group, queue, 5)
        pass_data(group, queue, 6)
    runtime.barrier("passed")

    checkpoints = runtime.CheckpointManager(sys.argv[1])
    for step in (1, 2):
        checkpoints.save({"weights": make(step, MIB)}, step).committed.result(120)
    assert is_right(checkpoints.restore()["weights"], 2)
    runtime.barrier("saved")


main()
