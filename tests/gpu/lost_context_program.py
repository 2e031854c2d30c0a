"""Give workers a token that their embedding lacks. On a GPU, that ends the CUDA context."""

import os
import sys

import pytest
import torch

import runtime

BAD_TOKEN = 1000
TOKENS = [*range(5), BAD_TOKEN, *range(6, 20)]
CUDA_MESSAGE = "device-side assert triggered"


def embed(token):
    """Look a token up on the GPU, and return the id of this process."""
    if token == BAD_TOKEN:
        with open("bad calls", "a") as file:
            file.write("x")
    table = torch.nn.Embedding(100, 8).cuda()
    table(torch.tensor([token]).cuda()).sum().item()
    return os.getpid()


class Scorer:
    @runtime.rpc
    def score(self, token):
        return {"token": token, "pid": embed(token)}

    @runtime.rpc
    async def score_async(self, token):
        return self.score(token)

    @runtime.rpc
    def allocate_too_much(self):
        torch.empty(1 << 42, dtype=torch.uint8, device="cuda")


def check_service():
    for scorer, method in zip(runtime.RoleGroup("scorer"), ["score", "score_async"], strict=True):
        first = scorer.call(method, 1).result()
        with pytest.raises(torch.OutOfMemoryError):
            scorer.call("allocate_too_much").result()
        with pytest.raises(ValueError, match="str"):
            scorer.call(method, "no token").result()
        assert scorer.call(method, 1).result() == first

        with pytest.raises(runtime.PeerLostError, match=CUDA_MESSAGE):
            scorer.call(method, BAD_TOKEN).result()
        assert scorer.call(method, 1).result() != first


def check_rollouts():
    scorers = runtime.RoleGroup("scorer")
    batches = runtime.data.rollouts(TOKENS, scorers, "score_async", global_batch_size=4)
    tokens = [result["token"] for batch in batches for result in batch]
    assert tokens == [token for token in TOKENS if token != BAD_TOKEN]


def map_tokens():
    runtime.data.map_to_files(TOKENS, runtime.RoleGroup("scorer"), "score", "out")


def check_group():
    cluster = runtime.VirtualCluster([1])
    group = runtime.WorkerGroup(cluster, runtime.WorkerBuilder(Scorer))
    group.run_single_worker_single_data("score", 0, token=1)
    with pytest.raises(runtime.WorkerFailureError, match=CUDA_MESSAGE):
        group.run_single_worker_single_data("score", 0, token=BAD_TOKEN)
    cluster.shutdown()


def check_ray():
    import ray

    @ray.remote(num_gpus=0.4, max_restarts=1)
    class Actor:
        def score(self, token):
            return embed(token)

    actor = Actor.remote()
    first_pid = ray.get(actor.score.remote(1))
    with pytest.raises(ray.exceptions.RayActorError, match=CUDA_MESSAGE):
        ray.get(actor.score.remote(BAD_TOKEN))
    assert ray.get(actor.score.remote(1)) != first_pid

    task = ray.remote(num_gpus=0.4, max_retries=0)(embed)
    with pytest.raises(ray.exceptions.WorkerCrashedError, match=CUDA_MESSAGE):
        ray.get(task.remote(BAD_TOKEN))
    assert ray.get(task.remote(1))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
