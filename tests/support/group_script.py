"""The first lines of the scripts that drive worker groups."""

HEAD = """
import asyncio, functools, os, socket, time, runtime
from pytest import raises
from runtime import (
    Closed,
    NamedSharding,
    ResourceInsufficientError,
    RuntimeFault,
    VirtualCluster,
    WorkerBuilder,
    WorkerFailureError,
    WorkerGroup,
)

class W:
    def __init__(self, tied=None):
        self.tied, self.calls, self.rank = tied, 0, int(os.environ["RANK"])
    def echo(self, *args, **more):
        self.calls += 1
        return self.rank, *args, *more.values()
    def do(self, function, *args):
        return function(self, *args)

def each(group, function, *args):
    return group.run_all_workers_single_data("do", function, *args)

def env(group, name="CUDA_VISIBLE_DEVICES"):
    return each(group, lambda _: os.environ[name])

def until(condition):
    while not condition():
        time.sleep(0.02)
"""
