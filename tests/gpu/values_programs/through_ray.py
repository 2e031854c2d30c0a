"""Send GPU tensors through our `ray`. As in Ray, each arrives on the GPU of the same number."""

import pytest
import ray
import torch
from holders import describe, make_values
from ray.util import collective

GPU = "cuda:1"


@ray.remote
class Mirror:
    async def reflect(self, value):
        return describe(value), value


@ray.remote
class Receiver:
    """Starts quickly, since it needs none of the libraries of `holders`."""

    async def read(self, references):
        return await references[0]


class ForeignArray:
    """Offers its memory on a GPU by DLPack alone, as an array of CuPy does."""

    def __init__(self, tensor):
        self._tensor = tensor

    def __dlpack__(self, **options):
        return torch.to_dlpack(self._tensor)

    def __dlpack_device__(self):
        # For a GPU, torch would pass on its stream's handle, and the stand-in's streams have none.
        return torch.empty(0).__dlpack_device__()


def broadcast_bucket(_, rank):
    collective.init_collective_group(2, rank, "nccl", "weights")
    collective.barrier("weights")
    bucket = torch.full([4], rank + 1, dtype=torch.uint8, device=f"cuda:{rank}")
    part = ForeignArray(bucket[:3]) if rank == 0 else bucket[:3]
    collective.broadcast(part, src_rank=0, group_name="weights")
    collective.destroy_collective_group("weights")
    return bucket.tolist()


def check_broadcast(source):
    members = [source, Receiver.remote()]
    calls = [each.__ray_call__.remote(broadcast_bucket, rank) for rank, each in enumerate(members)]
    assert ray.get(calls) == [[1, 1, 1, 1], [1, 1, 1, 2]]


def check_all_holders(mirror):
    values = make_values(GPU)
    values["plain"] = torch.arange(2.0**16).to(GPU)
    values["on the CPU"] = torch.arange(6)
    for name, value in values.items():
        expected = describe(value)
        seen_there, returned = ray.get(mirror.reflect.remote(value))
        assert seen_there == expected, (name, seen_there)
        assert describe(returned) == expected, name
        assert describe(ray.get(ray.put(value))) == expected, name


def check_leaf_and_its_view(mirror):
    leaf = torch.arange(6.0).reshape(2, 3).to(GPU).requires_grad_()
    _, (returned, transposed) = ray.get(mirror.reflect.remote([leaf, leaf.t()]))
    assert returned.is_leaf
    assert returned.requires_grad
    assert transposed.tolist() == leaf.t().tolist()


def check_receiver_without_that_gpu():
    receiver = Receiver.options(num_gpus=1).remote()
    with pytest.raises(ray.exceptions.RaySystemError):
        ray.get(receiver.read.remote([ray.put(torch.ones(2, device=GPU))]))


ray.init()
mirror_with_all_gpus = Mirror.remote()
check_all_holders(mirror_with_all_gpus)
check_leaf_and_its_view(mirror_with_all_gpus)
check_broadcast(mirror_with_all_gpus)
check_receiver_without_that_gpu()
