"""Use checkpoints, a loader, weights and rollouts, and then describe both kinds of worker."""

import asyncio
import threading

import probe
import torch

import runtime


def build_model():
    model = torch.nn.Sequential(torch.nn.Linear(4, 4))
    model.register_buffer("frequencies", 0.5 ** torch.arange(8.0), persistent=False)
    return model


class Engine:
    def __init__(self):
        self.policy = runtime.WeightReceiver("policy", build_model(), pause_mode="keep")
        self.has_tool = asyncio.Event()
        self.has_refreshed = threading.Event()

    @runtime.rpc
    async def generate(self, prompt):
        return await self.policy.update_async()

    @runtime.rpc
    async def use_tool(self):
        self.has_tool.set()
        await asyncio.to_thread(self.has_refreshed.wait)

    @runtime.rpc
    async def refresh(self):
        await self.has_tool.wait()
        await self.policy.update_async()
        self.has_refreshed.set()

    @runtime.rpc
    def describe(self):
        probe.describe("engine")


def train():
    torch.manual_seed(0)
    model = build_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    checkpoints = runtime.CheckpointManager("checkpoints")
    objects = {"model": model, "optimizer": optimizer}
    dicts = {name: value.state_dict() for name, value in objects.items()}
    for step, state in enumerate([objects, dicts]):
        checkpoints.save(state, step)
        checkpoints.wait_sync()
        model.frequencies.zero_()
        checkpoints.restore(state)
    list(runtime.data.loader(list(range(8)), batch_size=2))

    engines = runtime.RoleGroup("engine")
    policy = runtime.WeightSender("policy", model)
    policy.publish(0)
    batches = runtime.data.rollouts(range(8), engines, "generate", global_batch_size=4)
    for step, _ in enumerate(batches, 1):
        policy.publish(step)
    if torch.distributed.get_rank() == 0:
        tool = engines.call("use_tool")
        engines.call("refresh").result()
        tool.result()
        engines.call("describe").result()
        probe.describe("trainer")
    runtime.barrier("described")
