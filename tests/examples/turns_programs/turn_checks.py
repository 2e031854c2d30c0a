"""Check that a GPU holds the bytes of one role at a time, and let a test act at a known moment."""

import fcntl
import os
import time
from pathlib import Path

import standin
import torch

_locks = []


def take_gpu():
    """Lock this process's GPU. The lock ends with the process, as its memory does."""
    if _locks:
        return
    lock = os.open(f"gpu-{standin.physical()}.lock", os.O_CREAT | os.O_WRONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        Path("overflow").touch()
        raise torch.OutOfMemoryError("the other role is using this GPU") from None
    _locks.append(lock)


def leave_gpu():
    """Unlock the GPU, unless this process still has a byte on it."""
    if _locks and torch.cuda.memory_allocated() == 0:
        os.close(_locks.pop())


def hold(moment):
    """Wait while the file `hold-MOMENT` exists."""
    while Path(f"hold-{moment}").exists():
        Path(f"held-{moment}").touch()
        time.sleep(0.05)
