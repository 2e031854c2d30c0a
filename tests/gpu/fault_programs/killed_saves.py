"""End each attempt in another way around an in-memory save, and check what the next one restores.

The arguments name the ways. Each value of a step equals the step's number, so a torn copy shows.
"""

import gc
import json
import os
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path

import psutil
import standin
import torch

import runtime
from tests.support.gpus import are_gpus_real
from tests.support.processes import is_alive

# On a real GPU, the copy of so much takes about 5 ms.
ELEMENT_COUNT = 1 << (22 if are_gpus_real() else 16)
WEIGHT_COUNT = 16
EXPECTATION = Path("expectation.json")

ways = sys.argv[1:]
attempt = runtime.current_worker().actor_info.restart_count
weights = [torch.zeros(ELEMENT_COUNT, device="cuda") for _ in range(WEIGHT_COUNT)]
state = {"step": 0, "weights": weights}
checkpoints = runtime.CheckpointManager("checkpoints")


def take_step():
    state["step"] += 1
    for weight in weights:
        weight.fill_(state["step"])


def save():
    checkpoints.save(state, state["step"], durable=False)


def expect(steps, dead_pids=()):
    """Tell the next attempt which steps it may find, and which processes must be gone by then."""
    EXPECTATION.write_text(json.dumps({"steps": steps, "dead_pids": dead_pids}))


def assert_expectation():
    expected = json.loads(EXPECTATION.read_text())
    assert state["step"] in expected["steps"], (state["step"], expected)
    assert all((weight == state["step"]).all() for weight in weights)
    assert not any(is_alive(pid) for pid in expected["dead_pids"])


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def die_during_the_copy():
    expect([state["step"], state["step"] + 1])
    take_step()
    torch.cuda.synchronize()
    threading.Timer(0.003, die).start()
    save()
    signal.pause()


def die_with_forked_loaders():
    """Fork a DataLoader's workers, which hold the GPU open, while pinned shared memory exists."""

    def collate(samples):
        gc.collect()  # This frees what the worker has inherited, and must not unpin anything.
        return torch.tensor(samples)

    options = {"num_workers": 2, "pin_memory": True, "multiprocessing_context": "fork"}
    loader = torch.utils.data.DataLoader(
        range(4), collate_fn=collate, persistent_workers=True, **options
    )
    for _ in loader:
        take_step()
        save()
    children = [child.pid for child in psutil.Process().children()]
    expect([state["step"]], dead_pids=children)
    take_step()
    die()


def run_out_of_memory():
    expect([state["step"]])
    take_step()
    torch.empty(1 << 42, dtype=torch.uint8, device="cuda")


def fail_in_a_kernel():
    """Look up a bad token. The host learns of it only in `save`, and saves once more at its end."""
    expect([state["step"]])
    print("the last good step is", state["step"], flush=True)
    table = torch.nn.Embedding(10, 2).cuda()
    bad_token = torch.tensor([10]).cuda()
    # Load the kernel now. Its first launch would wait for the GPU, and so end the lag.
    table(bad_token - 1)
    try:
        standin.busy(0.2)
        table(bad_token)
        take_step()
        save()
    finally:
        checkpoints.save(state, state["step"] + 1)
        checkpoints.wait_sync()


with suppress(FileNotFoundError):
    checkpoints.restore(state)
if attempt > 0:
    assert_expectation()
    print("resumed after", ways[attempt - 1], flush=True)
# After these, both in-memory copies are pinned and in use.
for _ in range(3):
    take_step()
    save()
globals()[ways[attempt]]()
