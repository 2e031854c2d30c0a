"""Keep the runtime's threads busy with a GPU, while an engine's main thread captures a CUDA graph.

The capture lasts until the other engine has its weights and tensors, and the save is written.
"""

import os
import time

import torch

import runtime

ELEMENTS = 1 << 20


def make_weights(value):
    return {f"w{number}": torch.full((ELEMENTS,), value).cuda() for number in range(4)}


def wait_for(key):
    next(runtime.kv.watch(key))


def train():
    sender = runtime.WeightSender("policy", make_weights(1.0))
    sender.publish(1)
    wait_for("capturing")
    sender.release()  # The capturing engine unpins the copy, and is the only source left.
    runtime.kv.put("released", True)
    wait_for("fetched")


class SlowSamples:
    """Holds its later samples back until the capture has begun, so that they are pinned in it."""

    def __len__(self):
        return 3

    def __getitem__(self, index):
        while index and not os.path.exists("capturing"):
            time.sleep(0.01)
        return torch.ones(ELEMENTS * 4**index)


class Engine:
    def __init__(self):
        self.weights = make_weights(0.0)
        self.checkpoints = runtime.CheckpointManager("out")

    @runtime.rpc
    def get(self):
        return self.weights["w0"]

    @runtime.rpc
    async def get_async(self):
        return self.weights

    def run(self):
        receiver = runtime.WeightReceiver("policy", self.weights)
        if runtime.current_worker().actor_info.rank == 0:
            self.capture(receiver)
        else:
            self.fetch(receiver)

    def capture(self, receiver):
        receiver.update(min_version=1)
        options = {"rank": 0, "world_size": 1, "num_workers": 1, "pin_memory": True}
        batches = iter(runtime.data.loader(SlowSamples(), batch_size=1, **options))
        next(batches)
        self.weights["w0"] * 2  # CUDA loads a kernel at its first use.
        self.checkpoints.save(self.weights, 1)

        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            self.weights["w0"] * 2
            open("capturing", "w").close()
            runtime.kv.put("capturing", True)
            self.checkpoints.wait_sync()
            wait_for("fetched")
        graph.replay()
        assert len(list(batches)) == 2
        print("captured")

    def fetch(self, receiver):
        wait_for("released")
        self.checkpoints.save(self.weights, 1)
        receiver.update(min_version=1, timeout=60)
        capturing_engine, _ = runtime.RoleGroup("engine")
        tensors = [*self.weights.values(), capturing_engine.call("get").result()]
        tensors += capturing_engine.call("get_async").result().values()
        assert all(tensor.cpu().eq(1).all() for tensor in tensors)
        runtime.kv.put("fetched", True)
        self.checkpoints.wait_sync()
