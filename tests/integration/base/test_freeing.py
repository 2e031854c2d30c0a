"""A forked child frees its own memory, although it has none of its parent's threads."""

import subprocess
import sys

PROGRAM = """
import asyncio, os, threading
from runtime.base.concurrency.freeing import free_off_loop, wait_until_freed

async def free_in_child():
    frees = []
    free_off_loop(lambda: frees.append("freed"))
    await asyncio.wait_for(wait_until_freed(), 10)
    print(*frees, flush=True)

async def fork_while_freeing():
    free_off_loop(threading.Event().wait)
    if os.fork() == 0:
        asyncio.run(free_in_child())
        os._exit(0)
    os.wait()

asyncio.run(fork_while_freeing())
"""


def test_a_forked_child_does_not_wait_for_the_thread_of_its_parent():
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=30)
    assert done.stdout == "freed\n"
