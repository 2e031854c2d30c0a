"""The cache that keeps the dashboard's readers from loading a job."""

from __future__ import annotations

import asyncio

import pytest

from runtime.dashboard.cache import AnswerCache, CachedAnswer
from runtime.errors import RuntimeFault

pytestmark = pytest.mark.looptime


class CountingJob:
    """Answers with the number of the question after `delay_s`, or raises `error`."""

    def __init__(self, delay_s: float = 0.0) -> None:
        self.delay_s = delay_s
        self.count = 0
        self.error: Exception | None = None

    async def ask(self) -> int:
        self.count += 1
        await asyncio.sleep(self.delay_s)
        if self.error is not None:
            raise self.error
        return self.count


async def test_many_readers_cause_one_question_and_no_reader_causes_none() -> None:
    job = CountingJob(0.1)
    cache = AnswerCache(job.ask, 2)
    answers = await asyncio.gather(*(cache.read() for _ in range(20)))
    assert {answer.value for answer in answers} == {1}
    await asyncio.sleep(100)
    assert job.count == 1
    assert (await cache.read()).value == 2


async def test_a_job_that_answers_slowly_is_asked_less_often() -> None:
    cache = AnswerCache(CountingJob(3).ask, 2)
    await cache.read()
    await asyncio.sleep(10)
    assert await cache.read() == CachedAnswer(1, pytest.approx(10))
    cache.expire()
    assert (await cache.read()).value == 2


async def test_a_failure_keeps_the_old_answer_with_its_age_and_the_reason() -> None:
    job = CountingJob()
    cache = AnswerCache(job.ask, 2)
    await cache.read()
    job.error = RuntimeFault("no answer")
    await asyncio.sleep(7)
    assert await cache.read() == CachedAnswer(1, pytest.approx(7), "no answer")
    await cache.read()
    assert job.count == 2, "a failure is kept like an answer"
    job.error = None
    await asyncio.sleep(3)
    assert await cache.read() == CachedAnswer(3)
