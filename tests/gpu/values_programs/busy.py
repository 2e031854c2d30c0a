"""Hand GPU tensors over on the runtime's loop while the GPU is busy.

The GPU is busy for as long as `idle` is clear, so nothing here depends on time.
"""

import asyncio
import threading

import pytest
import torch

import runtime
from tests.support.gpus import assert_copied

GPU = torch.device("cuda", torch.cuda.device_count() - 1)
idle = threading.Event()
seen = []
waiting_devices = set()
fault = []
CudaEvent = torch.cuda.Event


class GatedEvent:
    def __init__(self, blocking):
        self._event = CudaEvent(blocking=blocking)

    def record(self, stream):
        assert stream.device == GPU
        self._event.record(stream)

    def synchronize(self):
        waiting_devices.add(torch.cuda.current_device())
        idle.wait()
        self._event.synchronize()
        if fault:
            raise RuntimeError(fault.pop())


torch.cuda.Event = GatedEvent
on_gpu = torch.zeros(4, device=GPU)
on_cpu = torch.zeros(100_000)
handed_over = asyncio.Event()


@runtime.rpc
async def note(value, version=None):
    if isinstance(value, dict):
        value = (value["gpu"].max().item(), value["cpu"].max().item())
    seen.append(value)


@runtime.rpc
async def list_seen():
    return seen


@runtime.rpc
async def ping():
    return "pong"


@runtime.rpc
async def give():
    handed_over.set()
    return {"gpu": on_gpu, "cpu": on_cpu}


@runtime.rpc
async def give_items():
    for _ in range(2):
        handed_over.set()
        yield {"gpu": on_gpu, "cpu": on_cpu}


def fill(number):
    on_gpu.fill_(number)
    on_cpu.fill_(number)
    return {"gpu": on_gpu, "cpu": on_cpu}


def read(value):
    return value["gpu"].max().item(), value["cpu"].max().item()


async def check_results(me):
    for method in ("give", "give_items"):
        idle.clear()
        handed_over.clear()
        fill(1)
        stream = me.stream(method) if method == "give_items" else None
        first = asyncio.ensure_future(me.call(method) if stream is None else anext(stream))
        await handed_over.wait()
        fill(2)
        assert await me.call("ping") == "pong"
        assert not first.done()
        idle.set()
        assert read(await first) == (1, 1)
        if stream is not None:
            assert [read(item) async for item in stream] == [(2, 2)]


async def check_arguments(me, others):
    idle.clear()
    other = others[0]
    cancelled = other.call("note", fill(0))
    answers = [other.call("note", fill(1)), other.call("note", "plain")]
    other.cast("note", fill(2))
    answers.append(others.broadcast(fill(3), "note"))
    answers.append(other.call("note", "last"))
    fill(9)
    cancelled.cancel()
    with pytest.raises(runtime.Timeout, match="GPU"):
        await other.options(timeout=0.01).call("note", fill(9))
    assert await me.call("ping") == "pong"
    assert not any(answer.done() for answer in answers)
    idle.set()
    await asyncio.gather(*answers)
    assert await other.call("list_seen") == [(1, 1), "plain", (2, 2), (3, 3), "last"]


async def check_queue(me):
    idle.clear()
    queue = runtime.DataQueue("samples")
    puts = [queue.put_async(fill(1), {"gpu": on_gpu + 1, "cpu": on_cpu}), queue.put_async("plain")]
    fill(9)
    assert await me.call("ping") == "pong"
    idle.set()
    await asyncio.gather(*puts)
    first, second, third = await queue.get_async(3, min_size=3)
    assert [read(first), read(second), third] == [(1, 1), (2, 1), "plain"]


async def check_faults(me, others):
    for send in (lambda: me.call("give"), lambda: others[0].call("note", fill(1))):
        fault.append("an illegal memory access")
        with pytest.raises(runtime.MisuseError, match="GPU: an illegal memory access"):
            await send()
    assert await others[0].call("ping") == "pong"


@runtime.rpc
async def check_all(group):
    await check_results(group[0])
    await check_arguments(group[0], group[1:])
    await check_queue(group[0])
    await check_faults(group[0], group[1:])


if runtime.current_worker().actor_info.rank == 0:
    group = runtime.RoleGroup("busy")
    group[0].call("check_all", group).result()
    assert_copied(to_pageable=0)
    assert waiting_devices == {GPU.index}
else:
    runtime.DataQueue("samples", is_master=True)
runtime.barrier("done")
print("passed")
