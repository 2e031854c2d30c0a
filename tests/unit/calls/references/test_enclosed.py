"""A value in shared memory comes with its call, between endpoints on unix sockets."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import numpy

from runtime.calls.actor import RoleActor
from runtime.calls.endpoint import Endpoint
from runtime.calls.references.encoded_future import EncodedFuture
from runtime.transport.arena import ArenaTable
from runtime.transport.host import HostTransport
from runtime.transport.shared_memory import SharedMemoryPool
from tests.support.endpoints import count_calls
from tests.unit.calls.support import Directory

MIB = 1024**2


def put(owner: Endpoint, value: Any) -> EncodedFuture[Any]:
    future = EncodedFuture[Any](owner, (), lambda: "a value", lambda _: None)
    future.store(value)
    return future


async def test_an_enclosed_array_is_private_and_outlives_its_future(directory: Path) -> None:
    actors = Directory({"owner": 1, "reader": 1})
    arena = ArenaTable(64 * MIB, worker_count=2)
    kept: list[Any] = []

    async def keep(array: Any, increment: Any) -> None:
        array[0] += increment[0]
        kept.append(array)

    async with AsyncExitStack() as stack:
        endpoints = []
        for role in ("owner", "reader"):
            pool = SharedMemoryPool.from_spec(arena.claim_slot())
            transport = HostTransport(f"{role}-0.1", f"ipc://{directory}/{role}", pool=pool)
            endpoint = Endpoint(transport, directory=actors, role=role, rank=0)
            await stack.enter_async_context(endpoint)
            actors.started(endpoint)
            endpoints.append(endpoint)
        owner, reader = endpoints
        reader.export("keep", keep)
        actor = RoleActor(actors.roles()["reader"][0], owner)

        # Each new value would take the memory of the one before, if that were free.
        for number in range(3):
            future = put(owner, numpy.full(MIB, number, "uint8"))
            for _ in range(2):
                await actor.call("keep", future, numpy.full(MIB, 10, "uint8"))
            assert future.result()[0] == number

        assert count_calls(owner).calls_in == 0, "the owner was asked nothing"
        assert [array[0] for array in kept] == [10, 10, 11, 11, 12, 12]
        assert [array[-1] for array in kept] == [0, 0, 1, 1, 2, 2]
