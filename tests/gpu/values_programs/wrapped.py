"""Send all sorts of objects that hold GPU tensors to a worker, which must not touch a GPU."""

import asyncio

import standin
import torch
from holders import describe, make_values

import runtime
from tests.support.gpus import are_gpus_real

GPU = f"cuda:{torch.cuda.device_count() - 1}"


@runtime.rpc
def describe_there(value):
    return describe(value), standin.counters()["used_devices"]


@runtime.rpc
def echo(value):
    return value


async def send_from_loop(receiver, name, value):
    standin.reset()
    answer = receiver.call("describe_there", value)
    if not are_gpus_real():
        assert standin.counters()["to_pageable"] == 0, f"the loop has waited for the {name}"
    return await answer


def send_all(receiver):
    on_cpu = make_values("cpu")
    for name, value in make_values(GPU).items():
        before = describe(value)
        expected = (describe(on_cpu[name]), 0)
        arrived = receiver.call("describe_there", value).result()
        assert arrived == expected, (name, arrived)
        arrived = asyncio.run(send_from_loop(receiver, name, value))
        assert arrived == expected, (name, arrived)
        assert describe(value) == before, f"sending has changed the {name}"
    # A device that is sent as a value keeps its meaning.
    assert receiver.call("echo", torch.device(GPU)).result() == torch.device(GPU)


if runtime.current_worker().actor_info.rank == 0:
    send_all(runtime.RoleGroup("wrapped")[1])
runtime.barrier("done")
print("passed")
