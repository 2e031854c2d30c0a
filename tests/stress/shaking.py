"""Cancel and interrupt operations at random, and record what a worker has seen."""

import asyncio
import os
import random
import signal
import threading
import time
import traceback
from collections import Counter

import numpy as np

import runtime

GAVE_UP = object()
"""The result of an operation that was cancelled or interrupted."""

history = []
"""The events of this round, which `checks.py` judges together with those of the other ranks."""
counts = Counter()
lock = threading.Lock()


def count(name):
    with lock:
        counts[name] += 1


def report_fault(kind, detail=""):
    history.append(("fault", kind, str(detail)[:300]))


def get_rank():
    return runtime.current_worker().actor_info.rank


def draw_seconds(rng):
    """Return a time of about the length of an operation."""
    return rng.choice([0, 1e-4, 3e-4, 1e-3, 3e-3, 1e-2]) * (0.5 + rng.random())


def draw_timeout(rng):
    return rng.choice([None, draw_seconds(rng) + 1e-5])


def make_value(rng, key):
    """Return a value that shows its key in each byte. The sizes take each way of sending."""
    size = rng.choice([0, 0, 0, 0, 500, 40_000, 300_000, 1_200_000])
    return key, np.full(size, sum(key) % 251, "uint8")


def read_key(value):
    key, array = value
    if (array != sum(key) % 251).any():
        report_fault("wrong bytes", key)
    return tuple(key)


async def shake(rng, start):
    """Await `start()` plainly, under a timeout, or in a task that is cancelled soon."""

    async def run():
        return await start()

    count("operations")
    way = rng.choice(["plain", "timeout", "wait_for", "cancel at once", "cancel"])
    try:
        if way == "plain":
            return await start()
        if way == "timeout":
            async with asyncio.timeout(draw_seconds(rng)):
                return await start()
        if way == "wait_for":
            return await asyncio.wait_for(run(), draw_seconds(rng))
        task = asyncio.create_task(run())
        for _ in range(rng.randrange(1, 6)):
            await asyncio.sleep(0 if way == "cancel at once" else draw_seconds(rng) / 3)
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            return task.result()
    except TimeoutError as error:
        if isinstance(error, runtime.RuntimeFault):
            raise
    count("cancelled")
    return GAVE_UP


def interrupt(rng, work, files=("wakeup.py",)):
    """Call `work`. In the main thread, raise `KeyboardInterrupt` while it waits in `files`."""
    count("operations")
    if threading.current_thread() is not threading.main_thread() or rng.random() < 0.3:
        return work()
    is_armed = True

    def handle(_number, frame):
        nonlocal is_armed
        if is_armed and frame.f_code.co_filename.endswith(files):
            is_armed = False
            raise KeyboardInterrupt

    signal.signal(signal.SIGALRM, handle)
    signal.setitimer(signal.ITIMER_REAL, draw_seconds(rng) + 1e-5, 2e-4)
    try:
        return work()
    except KeyboardInterrupt:
        count("interrupted")
        return GAVE_UP
    finally:
        is_armed = False
        signal.setitimer(signal.ITIMER_REAL, 0)


def run_together(seed, tasks, threads):
    """Run coroutine functions and functions at once. Each gets a random generator of its own."""

    def make_rng(name):
        return random.Random(f"{seed} {get_rank()} {name}")

    async def block_now_and_then(rng):
        while True:
            await asyncio.sleep(rng.random() * 0.01)
            time.sleep(rng.random() * 0.004)  # noqa: ASYNC251 - as a training step does

    async def run_tasks():
        blocker = asyncio.create_task(block_now_and_then(make_rng("blocker")))
        await asyncio.gather(*(task(make_rng(index)) for index, task in enumerate(tasks)))
        blocker.cancel()

    def exit_on_error(work, *args):
        try:
            work(*args)
        except BaseException:  # The other threads would wait for this one.
            traceback.print_exc()
            os._exit(3)

    works = [(work, make_rng(f"thread {index}")) for index, work in enumerate(threads)]
    if get_rank() == 1:
        # Only the main thread gets signals, so here it runs the first sync function.
        works.append((asyncio.run, run_tasks()))
    else:
        works.insert(0, (runtime.run, run_tasks()))
    others = [threading.Thread(target=exit_on_error, args=work, daemon=True) for work in works[1:]]
    for thread in others:
        thread.start()
    exit_on_error(*works[0])
    for thread in others:
        thread.join()
