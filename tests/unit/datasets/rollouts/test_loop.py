"""Leave a loop over rollouts early, with a worker in this process."""

import asyncio

from runtime.calls.group import RoleGroup
from runtime.datasets.rollouts.loop import rollouts
from tests.unit.calls.support import until, world


async def test_leaving_the_loop_cancels_the_calls_in_flight():
    begun = []
    cancelled = []

    async def generate(prompt):
        begun.append(prompt)
        if prompt == "slow":
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.append(prompt)
        return prompt

    async with world(me=1, w=1) as job:
        job.install(await job.start("me-0"))
        await job.start("w-0", generate=generate)
        batches = rollouts(
            ["quick", "slow"], RoleGroup("w"), "generate", global_batch_size=1, max_staleness=1
        )
        loop = iter(batches)
        assert await asyncio.to_thread(next, loop) == ["quick"]
        await until(lambda: "slow" in begun)
        assert not cancelled

        await asyncio.to_thread(loop.close)
        await until(lambda: cancelled)
        assert batches.state_dict()["position"] == 1
