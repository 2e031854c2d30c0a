"""Put GPU tensors, from a thread and from async code, and read them in another rank."""

import asyncio

import torch

import runtime


@runtime.rpc
def describe(value):
    return value["tensor"].device.type, value["tensor"].sum().item()


async def put_in_async_code(tensor):
    future = runtime.put({"tensor": tensor})
    tensor.zero_()
    return await runtime.RoleGroup("futures").call("describe", future)


for size in (4, 100_000):
    on_gpu = torch.ones(size, device="cuda")
    future = runtime.put({"tensor": on_gpu})
    on_gpu += 1
    future.result()["tensor"].zero_()
    assert runtime.RoleGroup("futures").call("describe", future).result() == [("cpu", size)] * 2
    assert asyncio.run(put_in_async_code(on_gpu)) == [("cpu", 2 * size)] * 2
runtime.barrier("all have read")
print("passed")
