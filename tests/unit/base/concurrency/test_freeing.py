"""A loop frees little memory itself, and leaves the rest to one thread."""

import asyncio
import os
import threading

from runtime.base import limits
from runtime.base.concurrency.freeing import SLOW_FREE_BYTES, free_off_loop, wait_until_freed
from tests.support.freeing import pause_freeing


class Frees(list):
    """The threads on which `free` was called."""

    def free(self):
        self.append(threading.current_thread())


def test_a_thread_without_a_loop_frees_at_once():
    frees = Frees()
    free_off_loop(frees.free, 100 * SLOW_FREE_BYTES)
    assert frees == [threading.current_thread()]


async def test_one_other_thread_frees_all_that_is_large():
    frees = Frees()
    async with pause_freeing():
        for _ in range(50):
            free_off_loop(frees.free, SLOW_FREE_BYTES)
        assert not frees
    assert len(frees) == 50
    assert len(set(frees)) == 1
    assert threading.current_thread() not in frees


async def test_a_loop_frees_only_so_many_small_buffers_in_one_pass():
    frees = Frees()
    async with pause_freeing():
        for _ in range(10):
            free_off_loop(frees.free, SLOW_FREE_BYTES // 4)
        assert frees == [threading.current_thread()] * 4
        await asyncio.sleep(0)
        free_off_loop(frees.free, SLOW_FREE_BYTES // 4)
        assert frees == [threading.current_thread()] * 5
    assert len(frees) == 11


async def test_a_loop_frees_by_itself_if_no_thread_can_be_started(monkeypatch):
    def refuse(thread):
        raise limits.ThreadLimitError

    monkeypatch.setattr(limits, "start_thread", refuse)
    frees = Frees()
    free_off_loop(frees.free)
    assert frees == [threading.current_thread()]
    await wait_until_freed()


async def test_a_failed_call_does_not_keep_anybody_waiting(caplog):
    async with pause_freeing():
        free_off_loop(lambda: os.close(-1))
    async with pause_freeing():
        pass
    assert "Bad file descriptor" in caplog.text
