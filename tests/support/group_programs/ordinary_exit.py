"""Exit as Python ordinarily does, under torchrun, while a thread is left behind in gloo.

The thread's time limit ends while the interpreter is being taken apart.
"""

import os
import signal
import time

import torch
import torch.distributed as dist

import runtime
from runtime.weights.control.messages import SideGroupSpec
from runtime.weights.process_groups.side_group import SideGroup, describe_participant
from runtime.worker.watcher.flight_recorder import FlightRecorder

CPU = torch.device("cpu")
STALL_TIMEOUT_S = 3


class SlowToDelete:
    """Keeps the interpreter in its last stage until the thread's time limit has passed."""

    def __init__(self):
        self.until = time.monotonic() + STALL_TIMEOUT_S + 0.5

    def __del__(self, sleep=time.sleep, clock=time.monotonic):
        sleep(max(0, self.until - clock()))


runtime.init()
dist.init_process_group("gloo")
rank = dist.get_rank()
members = [None, None]
dist.all_gather_object(members, (describe_participant(CPU), os.getpid()))
other, other_pid = members[1 - rank]
tensor = torch.full((256 << 20,), rank, dtype=torch.uint8)
dist.barrier()
recorder = FlightRecorder("t", "", lambda _: ())
before = recorder.count_collectives()[0]

spec = SideGroupSpec("exit", tuple(member for member, _ in members))
group = SideGroup(spec, CPU, STALL_TIMEOUT_S)
if rank == 1:
    group.exchange([(other.peer, tensor)], []).exception()
else:
    group.exchange([], [(other.peer, tensor)])
    while not tensor[0].item():
        time.sleep(0.001)
    os.kill(other_pid, signal.SIGSTOP)
    try:
        # To the diagnosis of hangs, an open round is no collective.
        groups, problem = recorder.describe_groups()
        assert (len(groups), groups[0].open_collectives, problem) == (1, (), "")
        assert recorder.count_collectives()[0] - before <= 1  # The barrier may be retired late.
        group.close("frozen")
    finally:
        os.kill(other_pid, signal.SIGCONT)
    slow = SlowToDelete()
dist.destroy_process_group()
print("at the end", flush=True)
