"""Train a linear model with a parameter server, in async code. Each worker serves and learns.

Run it as `peer-runtime launch -n 2 examples/parameter_server/train.py`.
"""

import asyncio
import contextlib

import torch

import runtime

STEPS = 100
BATCH_SIZE = 32
WIDTH = 4
KEYS = [f"block-{number}" for number in range(8)]
TRUE_WEIGHTS = torch.linspace(-1, 1, len(KEYS) * WIDTH)

me = runtime.init().actor_info
workers = {worker.name: worker for worker in runtime.RoleGroup(me.role)}
ring = runtime.ConsistentHash(workers)
own_blocks = {key: torch.zeros(WIDTH) for key in KEYS if ring.get_node(key) == me.name}


# The handlers need no lock, since they share their event loop with `main`.
@runtime.rpc
async def pull(key):
    return own_blocks[key]


@runtime.rpc
async def push(key, gradient):
    own_blocks[key] -= 0.2 / me.world_size * gradient


def call_owner(method, key, *args):
    return workers[ring.get_node(key)].call(method, key, *args)


async def pull_weights():
    blocks = await asyncio.gather(*(call_owner("pull", key) for key in KEYS))
    return torch.cat(blocks)


async def produce(batches):
    for _ in range(STEPS):
        inputs = torch.randn(BATCH_SIZE, len(TRUE_WEIGHTS))
        await batches.put_async((inputs, inputs @ TRUE_WEIGHTS))
    await batches.close_async()


async def learn(batches):
    async for inputs, targets in batches:
        weights = await pull_weights()
        weights.requires_grad_()
        loss = torch.nn.functional.mse_loss(inputs @ weights, targets)
        loss.backward()
        gradients = zip(KEYS, weights.grad.split(WIDTH), strict=True)
        await asyncio.gather(*(call_owner("push", key, gradient) for key, gradient in gradients))


async def report(step):
    weights = await pull_weights()
    print(f"step {step}: the weights are off by {torch.dist(weights, TRUE_WEIGHTS):.2f}")


async def main():
    checkpoints = runtime.CheckpointManager("out/parameter_server")
    # As shards, the blocks find their new owners when the number of workers changes.
    shards = {key: runtime.TensorShard(block, (0,), (WIDTH,)) for key, block in own_blocks.items()}
    state = {"blocks": shards, "step": 0}
    with contextlib.suppress(FileNotFoundError):  # The first run has no checkpoint.
        await checkpoints.restore_async(state)
    batches = runtime.DataQueue("batches", is_master=me.rank == 0, size=8)
    await runtime.barrier_async("restored")

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(learn(batches))
        if me.rank == 0:
            await report(state["step"])
            tasks.create_task(produce(batches))
    await runtime.barrier_async("trained")

    state["step"] += STEPS
    await checkpoints.save_async(state, state["step"])
    if me.rank == 0:
        await report(state["step"])
    await checkpoints.wait_async()
    await runtime.barrier_async("done")  # A worker must stay while others may call it.


if __name__ == "__main__":
    runtime.run(main())
