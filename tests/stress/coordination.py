"""Rounds on a lock, on barriers, on a key and on the shards of a dataset."""

import asyncio
import time
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import runtime
from tests.stress import shaking
from tests.stress.shaking import GAVE_UP, draw_seconds, draw_timeout, history, interrupt, shake


@contextmanager
def _witness_holder(number):
    """Prove by the file system, which the hosts share, that nobody else holds the lock."""
    folder = Path("held")
    try:
        folder.mkdir()
    except FileExistsError:
        shaking.report_fault("two holders of a lock", number)
    history.append(("held", time.monotonic(), number))
    try:
        yield
    finally:
        with suppress(FileNotFoundError):
            folder.rmdir()


async def hold_lock_for_ever(_rng):
    async with runtime.lock_async("lock"):
        await asyncio.Event().wait()


def run_lock(seed):
    async def hold(rng):
        async with runtime.lock_async("lock", draw_timeout(rng)) as number:
            with _witness_holder(number):
                await asyncio.sleep(draw_seconds(rng) / 5)

    def hold_sync(rng):
        with runtime.lock("lock", draw_timeout(rng)) as number, _witness_holder(number):
            time.sleep(draw_seconds(rng) / 5)

    async def task(rng):
        for _ in range(30):
            with suppress(runtime.Timeout):
                await shake(rng, partial(hold, rng))

    def thread(rng):
        for _ in range(20):
            with suppress(runtime.Timeout):
                interrupt(rng, partial(hold_sync, rng))

    shaking.run_together(seed, [task] * 2, [thread] * 2)
    # A claim that was left behind makes this time out.
    with runtime.lock("lock", timeout=60):
        pass


def run_barrier(seed):
    def note(lane, turn, event):
        history.append((event, f"{lane} {turn}", time.monotonic()))

    async def task(rng):
        for turn in range(10):
            note("task", turn, "arrived")
            while True:
                shaking.count("operations")
                with suppress(runtime.Timeout):
                    await runtime.barrier_async("task", timeout=draw_seconds(rng) * 5)
                    break
            note("task", turn, "passed")

    def thread(rng):
        for turn in range(10):
            note("thread", turn, "arrived")
            while True:
                shaking.count("operations")
                with suppress(runtime.Timeout):
                    runtime.barrier("thread", timeout=draw_seconds(rng) * 5)
                    break
            note("thread", turn, "passed")

    shaking.run_together(seed, [task], [thread])


def run_kv(seed):
    """Let all count one key up, each by reading it and writing it if it is unchanged."""

    def note_write(value, version):
        history.append(("wrote", value, version is not GAVE_UP))

    async def task(rng):
        for _ in range(25):
            entry = await runtime.kv.get_entry_async(seed)
            value = (entry.value or 0) + 1
            options = {"if_version": entry.version, "timeout": draw_timeout(rng)}
            with suppress(runtime.Timeout, runtime.VersionConflict):
                write = partial(runtime.kv.put_async, seed, value, **options)
                note_write(value, await shake(rng, write))

    def thread(rng):
        for _ in range(25):
            entry = runtime.kv.get_entry(seed)
            value = (entry.value or 0) + 1
            options = {"if_version": entry.version, "timeout": draw_timeout(rng)}
            with suppress(runtime.Timeout, runtime.VersionConflict):
                note_write(value, interrupt(rng, partial(runtime.kv.put, seed, value, **options)))

    shaking.run_together(seed, [task] * 2, [thread])
    runtime.barrier("counted")
    history.append(("counted", runtime.kv.get(seed, 0)))


def run_shards(seed):
    def open_shards():
        return runtime.ShardIterator("rows", epoch, mode="dynamic")

    async def task(rng):
        shards = open_shards()
        while (shard := await shake(rng, partial(anext, shards, None))) is not None:
            if rng.random() < 0.05:
                shards.close()
            elif shard is not GAVE_UP:
                shards.ack(shard)
                history.append(("shard", shard.shard_id))

    def thread(_rng):
        shards = open_shards()
        for shard in shards:
            shards.ack(shard)
            history.append(("shard", shard.shard_id))

    epoch = int(seed.split()[-1])
    shaking.run_together(seed, [task] * 2, [thread])
