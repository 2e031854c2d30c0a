"""A small RL job into which faults can be injected: trainers, rollouts and reward servers.

Rollouts call the reward servers, and fill a queue. The trainers empty it, and train with DDP.

A test writes an order into the job's folder, which names a fault and its victim. The victim
confirms it in a file, and gets stuck on the line that is marked with the fault's name. A signal
releases it, so one job can take many faults.
"""

import json
import os
import re
import signal
import socket
import threading
import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist

import runtime

ORDER_FILE = "order.json"
RELEASE_SIGNAL = signal.SIGVTALRM
STEP_S = 0.1


class Released(BaseException):
    """The test has ended the fault."""


def raise_released(*_):
    raise Released


def is_ordered(fault):
    """Return whether this process is to show `fault` now. Each order is obeyed only once."""
    try:
        order = json.loads(Path(ORDER_FILE).read_text())
    except FileNotFoundError:
        return False
    if order != {**order, "fault": fault, "victim": os.environ["RUNTIME_ACTOR"]}:
        return False
    confirmation = Path(f"struck-{order['number']}.json")
    if confirmation.exists():
        return False

    signal.signal(RELEASE_SIGNAL, raise_released)
    draft = confirmation.with_suffix(".new")
    draft.write_text(json.dumps({"pid": os.getpid(), "host": socket.gethostname()}))
    draft.replace(confirmation)
    return True


class Prompts(torch.utils.data.Dataset):
    def __len__(self):
        return 1_000_000

    def __getitem__(self, index):
        with suppress(Released):
            if is_ordered("loader"):
                time.sleep(3600)  # stuck: loader
        return torch.ones(8)


class Reward:
    @runtime.rpc
    def score(self, text):
        with suppress(Released):
            if is_ordered("reward asleep"):
                time.sleep(3600)  # stuck: reward asleep
            if is_ordered("reward holds GIL"):
                re.match(r"(a+)+$", "a" * 80 + "b")  # stuck: reward holds GIL
            if is_ordered("reward stopped"):
                os.kill(os.getpid(), signal.SIGSTOP)
            if is_ordered("circle"):
                list(runtime.DataQueue("samples"))  # stuck: circle
        return len(text)


def roll_out():
    samples = runtime.DataQueue("samples")
    rewards = runtime.RoleGroup("reward")
    while True:
        scores = rewards.call("score", "an answer").result()
        samples.put(sum(scores), version=0)


def get_stuck_alone():
    """Show one of the faults in which a trainer does not reach its next collective."""
    if is_ordered("asleep"):
        time.sleep(3600)  # stuck: asleep
    if is_ordered("socket"):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.recv(1)  # stuck: socket
    if is_ordered("thread lock"):
        lock = threading.Lock()
        with lock:
            lock.acquire()  # stuck: thread lock
    if is_ordered("endless loop"):
        any(number < 0 for number in range(10**15))  # stuck: endless loop
    if is_ordered("holds GIL"):
        re.match(r"(a+)+$", "a" * 80 + "b")  # stuck: holds GIL
    if is_ordered("stopped"):
        os.kill(os.getpid(), signal.SIGSTOP)


def train():
    worker = runtime.current_worker()
    samples = runtime.DataQueue("samples", is_master=dist.get_rank() == 0, size=4)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    other_group = dist.new_group()
    loader = torch.utils.data.DataLoader(Prompts(), batch_size=2, num_workers=1)

    for step, batch in enumerate(loader):
        samples.get(1)
        time.sleep(STEP_S)
        with runtime.lock("log file"), suppress(Released):
            if is_ordered("lock holder"):
                time.sleep(3600)  # stuck: lock holder
        with suppress(Released):
            get_stuck_alone()
        if is_ordered("extra barrier"):
            dist.barrier()  # stuck: extra barrier
        if is_ordered("other group"):
            dist.all_reduce(torch.ones(1), group=other_group)  # stuck: other group

        loss = model(batch).sum()
        if not is_ordered("skipped backward"):
            loss.backward()

        with suppress(Released):
            if is_ordered("misses barrier"):
                time.sleep(3600)  # stuck: misses barrier
        runtime.barrier("step")  # stuck: skipped backward
        worker.report(step=step, loss=loss.item())
        if dist.get_rank() == 0:
            with open("steps", "a") as steps:
                steps.write(".")
