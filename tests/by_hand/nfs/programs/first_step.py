"""Look for a step on all hosts, save it on one, and load it at once on all."""

import socket

import runtime

checkpoints = runtime.CheckpointManager("checkpoints")

# NFS clients remember for up to a minute that this folder is missing.
assert checkpoints.list_checkpoints_sync() == []
runtime.barrier("looked")
if runtime.current_worker().actor_info.rank == 0:
    checkpoints.save_sync(b"the first step", 1)
runtime.barrier("saved")
print(socket.gethostname(), "loaded", checkpoints.load_sync(1).decode())
