"""Save the states of several ranks from one process, and compare tensors bit for bit."""

import random
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch

from runtime.agent.checkpoints.save_messages import SaveOrder
from runtime.base.tensors.local_shards import LocalShard
from runtime.checkpoint.snapshot import Snapshot
from runtime.checkpoint.writer import PartWriter
from runtime.control.commits import state_machine
from runtime.control.commits.messages import BeginSave
from runtime.control.state_machine import CallId, Later
from runtime.storage.folder import FolderStore
from runtime.storage.store import StoreAddress


def save(path, *states, step=1, files=None, keep=None, store=None, is_held=False, mark=None):
    """Save one state for each rank, and return the error, or "" for none.

    `path` and `files` may be lists, by rank. A `store` takes their place. A held step has its
    mark in its memory, unless `mark` is another.
    """
    commits = state_machine.Commits()
    changed = threading.Condition()

    def ask(request):
        with changed:
            while isinstance(answer := commits.handle(request, CallId("", 0), 0)[0], Later):
                assert changed.wait(30)
            changed.notify_all()
            return answer.value

    def save_rank(rank):
        begin = BeginSave(secrets.token_hex(6), "", "", step, world=len(states), rank=rank)
        begin.token = ask(begin)
        snapshot = Snapshot(states[rank])
        memory = memoryview(bytearray(random.randbytes(snapshot.size) + b"mark"))
        snapshot.copy_into(memory)
        order = SaveOrder(
            begin=begin,
            address=StoreAddress(""),
            roles=None,
            keep_last_n=keep,
            metadata="{}",
            blobs=snapshot.blobs,
            steps_in_progress=[],
            env={},
            has_agent=True,
            trainer_name="",
            trainer_pid=0,
            is_held=is_held,
            mark=(mark or "mark") if is_held else "",
        )
        own = (given[rank] if isinstance(given, list) else given for given in (path, files))
        writer = PartWriter(order, memory, ask, store or FolderStore(*own))
        return writer.run(lambda report: None).error

    with ThreadPoolExecutor(len(states)) as pool:
        (error,) = set(pool.map(save_rank, range(len(states))))
    return error


def bits(value):
    if isinstance(value, torch.Tensor):
        flat = torch.empty(value.shape, dtype=value.dtype).copy_(value.detach()).flatten()
        return value.dtype, value.shape, flat.view(torch.uint8).tolist() if len(flat) else []
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, value.tobytes()
    if isinstance(value, dict | list | tuple):
        return type(value), [
            bits(item) for item in (value.items() if isinstance(value, dict) else value)
        ]
    return value if isinstance(value, set) else repr(value)


def shard(whole, dim, rank, world):
    size = -(-whole.shape[dim] // world)
    start = min(rank * size, whole.shape[dim])
    local = whole.narrow(dim, start, min(size, whole.shape[dim] - start))
    return LocalShard(local, [start * (n == dim) for n in range(2)], list(whole.shape))


def plain(objects):
    return {name: thing.state_dict() for name, thing in objects.items()}
