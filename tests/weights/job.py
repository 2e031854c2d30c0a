"""Publish and fetch weights without end, and record what each worker has seen.

Every element of a tensor is its position plus the *stamp* of its publish. A restarted trainer goes
back to version 0 with other stamps, so equal versions with different weights occur.
"""

import json
import os
import random
import threading
import time
from contextlib import suppress

import torch
import torch.distributed as dist

import runtime
from runtime.base import waits

LAYERS = 12
SHAPE = (1021, 510)
VERSIONS_PER_START = 10_000
POSITIONS = torch.arange(SHAPE[0] * SHAPE[1], dtype=torch.int32).view(SHAPE)


class Journal:
    """The file to which this process appends its records."""

    def __init__(self):
        info = runtime.current_worker().actor_info
        path = f"journals/{info.name}.{info.restart_count}"
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.add("start", pid=os.getpid(), host=info.host)

    def add(self, kind, **details):
        line = json.dumps({"kind": kind, "at": time.monotonic(), **details}) + "\n"
        os.write(self._descriptor, line.encode())


class Part:
    """This rank's rows (`dim` 0) or columns (`dim` 1) of all layers."""

    def __init__(self, dim, rank, ranks):
        chunks = POSITIONS.chunk(ranks, dim)
        offset = [0, 0]
        offset[dim] = sum(chunk.shape[dim] for chunk in chunks[:rank])
        self._positions = chunks[rank].contiguous()
        self.shards = {
            f"layer{number}": runtime.TensorShard(torch.zeros_like(self._positions), offset, SHAPE)
            for number in range(LAYERS)
        }

    def fill(self, stamp):
        for number, shard in enumerate(self.shards.values()):
            torch.add(self._positions, stamp + number, out=shard.local)

    def read_stamps(self):
        """Return the lowest and the highest stamp of all elements."""
        stamps = []
        for number, shard in enumerate(self.shards.values()):
            stamps += [int(end) - number for end in torch.aminmax(shard.local - self._positions)]
        return [min(stamps), max(stamps)]


def train(config):
    """Publish one version after the other, and wait for the replicas after every second one."""
    info = runtime.current_worker().actor_info
    journal = Journal()
    part = Part(0, info.rank, info.world_size)
    sender = runtime.WeightSender("policy", part.shards)
    for version in range(VERSIONS_PER_START):
        dist.barrier()
        stamp = (info.restart_count + 1) * VERSIONS_PER_START + version
        part.fill(stamp)
        sender.publish(version, wait=config["replicas"] if version % 2 else None)
        journal.add("published", stamp=stamp)
        # What was published may be changed in the next line.
        part.fill(-1)
        time.sleep(random.Random(version).uniform(0, 0.15))


def serve(config):
    """Update without end. The ranks of an elastic role are one tensor-parallel replica."""
    info = runtime.current_worker().actor_info
    is_parallel = dist.is_initialized()
    journal = Journal()
    part = Part(1, info.rank, info.world_size) if is_parallel else Part(1, 0, 1)
    receiver = runtime.WeightReceiver("policy", part.shards)
    threading.Thread(target=record_sources, args=(journal,), daemon=True).start()
    last_state = None
    while True:
        # Some updates give up, also while the other rank goes on.
        timeout = random.choice([None] * 15 + [random.uniform(0, 0.05)])
        with suppress(runtime.Timeout):
            receiver.update(timeout=timeout)
        version = receiver.version
        state = (version, None if version is None else part.read_stamps())
        if state != last_state:
            journal.add("holds", version=version, stamps=state[1])
            last_state = state
        time.sleep(random.uniform(0.02, 0.1))


def record_sources(journal):
    """Record from which workers the update awaits bytes, whenever that changes."""
    last_workers = []
    while True:
        workers = sorted(worker for wait in waits.list_open_waits() for worker in wait.on)
        if workers != last_workers:
            journal.add("sources", workers=workers)
            last_workers = workers
        time.sleep(0.02)
