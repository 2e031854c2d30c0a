"""The runtime's loader, checkpoints and weights work in actors that form a process group."""

import os

import pytest
import ray
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

import runtime

WORLD_SIZE = 2


@ray.remote
class Trainer:
    def __init__(self, rank, store_path):
        dist.init_process_group("gloo", f"file://{store_path}", rank=rank, world_size=WORLD_SIZE)
        self.model = fully_shard(torch.nn.Linear(4, 4, bias=False))

    def gather_weight(self):
        return self.model.weight.full_tensor().detach()

    def read_epoch(self):
        loader = runtime.data.loader(list(range(8)), global_batch_size=4)
        return [batch.tolist() for batch in loader]

    def save_rank(self, path, alone):
        checkpoints = runtime.CheckpointManager(path)
        checkpoints.save({"rank": dist.get_rank()}, 1, alone=alone)
        checkpoints.wait_sync()

    def save_clear_and_restore(self, path):
        checkpoints = runtime.CheckpointManager(path)
        dcp.save({"model": self.model}, storage_writer=checkpoints.dcp_writer(1))
        torch.nn.init.zeros_(self.model.weight)
        checkpoints.restore({"model": self.model})

    def publish(self):
        weights = {"weight": self.gather_weight()}
        if dist.get_rank() == 0:
            self.sender = runtime.WeightSender("policy", weights)
            self.sender.publish(version=1)


@ray.remote
class Engine:
    def fetch_weight(self):
        model = torch.nn.Linear(4, 4, bias=False)
        runtime.WeightReceiver("policy", model).update(min_version=1)
        return model.weight.detach()

    def save(self, path):
        runtime.CheckpointManager(path).save({"x": 1}, 1).committed.result()


@pytest.fixture(scope="module")
def trainers(session, tmp_path_factory):
    store_path = tmp_path_factory.mktemp("group") / "store"
    return [Trainer.remote(rank, store_path) for rank in range(WORLD_SIZE)]


def call_all(actors, method, *args):
    return ray.get([getattr(actor, method).remote(*args) for actor in actors])


def test_the_ranks_share_the_samples_of_a_loader(trainers):
    first, second = call_all(trainers, "read_epoch")
    steps = [sorted(one + other) for one, other in zip(first, second, strict=True)]
    assert steps == [[0, 1, 2, 3], [4, 5, 6, 7]]


def test_a_save_that_would_replace_the_other_ranks_is_refused(trainers, tmp_path):
    for trainer in trainers:
        with pytest.raises(runtime.MisuseError, match=r"2 ranks belong to different.*dcp_writer"):
            ray.get(trainer.save_rank.remote(tmp_path, alone=False))

    ray.get(trainers[1].save_rank.remote(tmp_path, alone=True))
    assert runtime.CheckpointManager(tmp_path).restore() == {"rank": 1}


def test_shards_are_saved_through_torch_and_restored(trainers, tmp_path):
    # A role gets such a subfolder if another has claimed the path. It must not part the ranks.
    role = ray.get(trainers[1].__ray_call__.remote(lambda _: os.environ["RUNTIME_ROLE"]))
    (tmp_path / f"role={role}").mkdir()

    weight, _ = call_all(trainers, "gather_weight")
    call_all(trainers, "save_clear_and_restore", tmp_path)
    restored, _ = call_all(trainers, "gather_weight")
    assert restored.equal(weight)
    assert runtime.CheckpointManager(tmp_path).restore()["model"]["weight"].equal(weight)


def test_one_actor_publishes_the_gathered_weights(trainers):
    weight, _ = call_all(trainers, "gather_weight")
    call_all(trainers, "publish")
    assert ray.get(Engine.remote().fetch_weight.remote()).equal(weight)


def test_actors_that_train_alone_cannot_save_on_a_common_path(session, tmp_path):
    first, second = Engine.remote(), Engine.remote()
    for _ in range(2):
        ray.get(first.save.remote(tmp_path))
    with pytest.raises(runtime.MisuseError, match="replace each other's steps"):
        ray.get(second.save.remote(tmp_path))
