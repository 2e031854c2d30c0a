"""Train a model with DDP and another with FSDP2, and compare both with a run in one process.

The first argument is the last step. Each further one names the fault of rank 1 in one attempt.
"""

import copy
import datetime
import os
import signal
import sys
from contextlib import suppress

import standin
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import runtime

TOKEN_COUNT = 100
CLASS_COUNT = 7
BATCH_SIZE = 12  # Two ranks and three ranks get equal shares of it.
STEPS_BETWEEN_FAULTS = 2

LAST_STEP = int(sys.argv[1])
FAULTS = sys.argv[2:]
ATTEMPT = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
RANK = int(os.environ["RANK"])
WORLD_SIZE = int(os.environ["WORLD_SIZE"])


def make_trainer(model):
    # A large `eps` keeps Adam from magnifying the rounding of sums in another order.
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2, eps=1e-3, fused=True)
    return {"model": model, "optimizer": optimizer}


def draw_batch(step):
    generator = torch.Generator().manual_seed(step)
    return torch.randint(TOKEN_COUNT, (BATCH_SIZE,), generator=generator)


def train(trainer, tokens):
    logits = trainer["model"](tokens)
    nn.functional.cross_entropy(logits, tokens % CLASS_COUNT).backward()
    trainer["optimizer"].step()
    trainer["optimizer"].zero_grad()


def cause(fault, tokens):
    """Cause a fault in this rank, while the other one goes on into a collective."""
    print("fault:", fault, flush=True)
    match fault:
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "bad_token":
            tokens[0] = TOKEN_COUNT
        case "long_kernel":
            standin.busy(600)
            torch.cuda.synchronize()
        case "freeze":
            os.kill(os.getpid(), signal.SIGSTOP)
        case "watchdog":
            signal.pause()


def load_batch(step):
    tokens = draw_batch(step).chunk(WORLD_SIZE)[RANK]
    fault = dict(enumerate(FAULTS)).get(ATTEMPT)
    # Count from the restored step, so that each attempt saves some steps before its fault.
    if fault is not None and step == restored_step + STEPS_BETWEEN_FAULTS + 1:
        if fault == "watchdog":
            # Shorten the limit only now, since connecting may take longer.
            dist.distributed_c10d._set_pg_timeout(datetime.timedelta(seconds=3))
        if RANK == 1:
            cause(fault, tokens)
    return tokens.cuda()


def assert_equal_to_one_process(model):
    plain = make_trainer(model)
    for step in range(1, LAST_STEP + 1):
        train(plain, draw_batch(step).cuda())
    expected = list(model.parameters())
    replicated = list(state["ddp"]["model"].parameters())
    gathered = [shard.full_tensor() for shard in state["fsdp"]["model"].parameters()]
    torch.testing.assert_close(replicated, expected, rtol=0, atol=1e-4)
    torch.testing.assert_close(gathered, expected, rtol=0, atol=1e-4)


device = torch.device("cuda", RANK)
torch.cuda.set_device(device)
dist.init_process_group("nccl", device_id=device)
torch.manual_seed(0)
# No number of ranks divides these sizes evenly.
layers = [nn.Embedding(TOKEN_COUNT, 25), nn.Linear(25, 101), nn.Tanh(), nn.Linear(101, CLASS_COUNT)]
initial_model = nn.Sequential(*layers).cuda()
mesh = init_device_mesh("cuda", (WORLD_SIZE,))
state = {
    "step": 0,
    "ddp": make_trainer(nn.parallel.DistributedDataParallel(copy.deepcopy(initial_model))),
    "fsdp": make_trainer(fully_shard(copy.deepcopy(initial_model), mesh=mesh)),
}
checkpoints = runtime.CheckpointManager("checkpoints")
with suppress(FileNotFoundError):
    checkpoints.restore(state)
restored_step = state["step"]
if RANK == 0:
    print("starts after step", restored_step, flush=True)

for step in range(restored_step + 1, LAST_STEP + 1):
    tokens = load_batch(step)
    train(state["fsdp"], tokens)
    train(state["ddp"], tokens)
    state["step"] = step
    checkpoints.save(state, step, durable=False)
    # Without this, rank 1 could fail before rank 0 has saved the step, which would then be redone.
    dist.barrier()

assert_equal_to_one_process(initial_model)
print("passed", flush=True)
dist.destroy_process_group()
