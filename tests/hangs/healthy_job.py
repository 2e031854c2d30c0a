"""A job that never hangs, but has the pauses that a hang detector could mistake for a hang.

Its first step is slow, rank 0 evaluates while the others wait, and one server is never called.
These pauses are multiples of the hang limit, which the job's config gives as `limit_s`.
"""

import time

import torch
import torch.distributed as dist

import runtime

STEP_S = 0.2


class IdleServer:
    @runtime.rpc
    def score(self, text):
        return len(text)


def compute(model, seconds):
    """Keep the CPU busy, as an evaluation does."""
    end = time.monotonic() + seconds
    with torch.no_grad():
        while time.monotonic() < end:
            model(torch.ones(64, 8))


def train(config):
    worker = runtime.current_worker()
    limit_s = config["limit_s"]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    # A limit is learned from the steps before a pause. One that is given needs only a few steps.
    steps_between_pauses = round(2 * limit_s / STEP_S) if config["is_limit_learned"] else 25
    is_first_rank = dist.get_rank() == 0

    # The first step is slow, as when a model is compiled.
    time.sleep(2 * limit_s)
    if is_first_rank and config["is_limit_learned"]:
        # Only a learned limit lets ranks wait this long for each other before their first step.
        time.sleep(1.5 * limit_s)
    step = 0
    for pause in range(config["pauses"]):
        for _ in range(steps_between_pauses):
            time.sleep(STEP_S)
            model(torch.ones(2, 8)).sum().backward()
            step += 1
            worker.report(step=step)

        if is_first_rank and pause % 2 == 0:
            compute(model.module, 1.5 * limit_s)
        elif is_first_rank:
            with worker.phase("upload"):
                time.sleep(1.5 * limit_s)
        dist.barrier()
