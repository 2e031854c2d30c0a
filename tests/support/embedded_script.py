"""A script that calls `runtime.init()` under the launchers of others."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

Write = Callable[[str, str], Path]
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
PLAIN = """
    import os, time, runtime
    from runtime import DataQueue, RoleGroup, barrier, kv, rpc

    worker = runtime.init(timeout=60)
    me = worker.actor_info

    @rpc
    def add(x):
        return x + me.rank

    everyone = RoleGroup("default")
    assert everyone.call(add, 10).result(20) == [10 + rank for rank in range(me.world_size)]
    queue = DataQueue("q", is_master=me.rank == 0)
    queue.put(me.rank, timeout=20)
    kv.put(f"host of {me.rank}", me.host)
    barrier("all have put", timeout=20)
    if me.rank == 0:
        items = queue.get(me.world_size, timeout=20, min_size=me.world_size)
        hosts = sorted({kv.get(f"host of {rank}") for rank in range(me.world_size)})
        print("RESULT", sorted(items), *hosts, flush=True)
    barrier("all have seen", timeout=20)
    if me.rank == 0:
        queue.put("bye")
    elif me.rank == me.world_size - 1:
        time.sleep(0.3)  # rank 0 has returned by then
        assert queue.get(timeout=20) == ["bye"]
"""
