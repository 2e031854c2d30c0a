"""The callers of tasks share one limit on idle workers, through the master."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from runtime.as_ray.tasks.idle_limit import IdleWorkerLimit
from tests.unit.control.cluster import Job, Worker, actors, running

pytestmark = pytest.mark.looptime


@asynccontextmanager
async def two_callers(cpus: float) -> AsyncIterator[tuple[Job, Worker, list[IdleWorkerLimit]]]:
    async with running(actors(("caller", 2))) as (job, workers):
        limits = [IdleWorkerLimit(cpus, each.client.ask, each.endpoint) for each in workers]
        yield job, workers[0], limits


async def keep(limit: IdleWorkerLimit, workers: str) -> str:
    """Keep a worker for each letter, and return the letters of those that are retired."""
    retired: list[str] = []
    for worker in workers:
        limit.keep(worker, partial(retired.append, worker))
    await asyncio.sleep(10)
    return "".join(retired)


async def test_all_callers_together_keep_one_worker_for_each_cpu() -> None:
    async with two_callers(3) as (_, _, (first, second)):
        assert await keep(first, "ab") == ""
        assert await keep(second, "cde") == "cd"


async def test_the_worker_that_is_idle_for_longest_gives_way() -> None:
    async with two_callers(2) as (_, _, (limit, _)):
        assert await keep(limit, "abcd") == "ab"


async def test_a_worker_that_gets_a_task_leaves_nothing_taken() -> None:
    async with two_callers(2) as (_, _, (first, second)):
        for delay_s in (0, 0.0001, 0.001, 0.01, 1, 2, 10):
            for worker in "abc":
                first.keep(worker, lambda: None)
            await asyncio.sleep(delay_s)
            for worker in "abc":
                first.discard(worker)
        assert await keep(second, "def") == "d"


async def test_the_workers_of_a_dead_caller_do_not_count() -> None:
    async with two_callers(2) as (job, first_caller, (first, second)):
        assert await keep(first, "ab") == ""
        await job.exited(first_caller, "SIGKILL", -9, final=True)
        assert await keep(second, "cd") == ""
