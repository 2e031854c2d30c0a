"""Ranks that run in containers of their own."""

import socket

RANK = """
import numpy, runtime
from runtime.transport.shared_memory import _live_pools

runtime.init()
assert _live_pools, "the rank has no shared memory for calls"
manager = runtime.CheckpointManager("c")
for step in (1, 2):
    manager.save({"w": numpy.arange(step)}, step).committed.result()
# The two arguments of a print could be written apart, and mix with those of the other rank.
print(f"restored {manager.restore()['w'].tolist()}")
"""


def test_ranks_in_their_own_user_namespaces_save_and_have_shared_memory(write, shell):
    write("rank.py", RANK)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    out = shell(f"""
        export MASTER_ADDR=127.0.0.1 MASTER_PORT={port} WORLD_SIZE=2 LOCAL_WORLD_SIZE=2
        export TORCHELASTIC_RUN_ID=containers
        RANK=1 LOCAL_RANK=1 unshare --user --map-current-user python rank.py &
        RANK=0 LOCAL_RANK=0 unshare --user --map-current-user python rank.py && wait $!
    """)
    assert out.count("restored [0, 1]") == 2, out
