"""Checks a script's tensorclasses, OmegaConf resolvers and decorated functions in a worker."""

import dataclasses
import functools
import inspect
import os

import omegaconf
import tensordict
import torch
from omegaconf import OmegaConf
from tensordict import TensorClass, is_tensorclass, tensorclass
from torch import default_generator
from torch.utils import _pytree as pytree

import runtime
from runtime import VirtualCluster, WorkerGroup

SCALE = 1
OFFSET = torch.zeros(1024)
# Even plain pickle cannot load a frozen tensorclass of tensordict 0.11.
IS_FROZEN = not tensordict.__version__.startswith("0.11.")


@tensorclass
class Batch:
    tokens: torch.Tensor
    source: str = "train"

    def total(self):
        return float(self.tokens.sum()) * SCALE


class Rollout(TensorClass, frozen=IS_FROZEN):
    batch: Batch
    rewards: torch.Tensor = dataclasses.field(default_factory=lambda: torch.ones(2))


class Worker:
    def __init__(self, config):
        OmegaConf.register_resolver("where", lambda: "worker")
        self.config = config

    def do(self, work, *args):
        return work(*args)

    def read_config(self):
        return self.config.size, self.config.where


def check_keyword_only_tensorclass():
    """tensordict 0.16 records this option in the class, and 0.17 only in its fields."""

    @tensorclass(kw_only=True)
    class Named:
        tokens: torch.Tensor

    def takes_positional_argument():
        try:
            Named(torch.ones(2), batch_size=[2])
        except TypeError:
            return False
        return True

    assert type(do(lambda: Named(tokens=torch.ones(2), batch_size=[2]))) is Named
    assert not do(takes_positional_argument)


def check_tensorclasses():
    global SCALE
    batch = Batch(torch.ones(2, 3), batch_size=[2])
    for SCALE in (1, 2):
        assert do(Batch.total, batch) == 6 * SCALE
        assert do(lambda it: it[:1].total(), batch) == 3 * SCALE
    joined = do(lambda it: torch.cat([it, Batch(torch.zeros(1, 3), batch_size=[1])]), batch)
    assert (type(joined), joined.batch_size, joined.source) == (Batch, (3,), "train")
    assert do(lambda it: is_tensorclass(it) and type(it) in pytree.SUPPORTED_NODES, batch)
    rollout = do(lambda it: Rollout(batch=it, batch_size=[2]), batch)
    assert (type(rollout), rollout.rewards.tolist()) == (Rollout, [1, 1])
    assert do(lambda it: (it[0].batch.total(), it.is_locked), rollout) == (6, IS_FROZEN)


@torch.no_grad()
def shifted():
    return float(OFFSET.sum()), torch.is_grad_enabled()


def check_torch():
    assert do(shifted) == (0, False)
    OFFSET.add_(1)
    assert do(shifted) == (1024, False)
    assert do(lambda: default_generator is torch.default_generator)
    assert do(lambda: torch._dynamo.config.cache_size_limit) > 0


def check_resolvers():
    global SCALE
    for SCALE in (3, 4):
        assert do(lambda it: (it.size, it.where), config) == (4 * SCALE, "worker")
    assert do(lambda it: it.rank, config) == "0"


register_resolver = OmegaConf.register_resolver
if omegaconf.__version__.startswith("2.3."):  # There, that name takes no nested interpolation.
    register_resolver = OmegaConf.register_new_resolver
register_resolver("scaled", lambda value: value * SCALE)
register_resolver("where", lambda: "program")
register_resolver("rank", lambda: os.environ["RANK"])
config = OmegaConf.create(
    {"n": 4, "size": "${scaled:${n}}", "where": "${where:}", "rank": "${rank:}"}
)
with VirtualCluster([1]) as cluster:
    group = WorkerGroup(cluster, runtime.WorkerBuilder(Worker, config))
    do = functools.partial(group.run_rank_0, "do")
    assert group.run_rank_0("read_config") == (4, "worker")
    check_torch()
    check_tensorclasses()
    if "kw_only" in inspect.signature(tensorclass).parameters:
        check_keyword_only_tensorclass()
    check_resolvers()
