"""See what an event loop leaves to its freeing thread, by holding that thread up."""

import asyncio
import threading
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from runtime.base.concurrency.freeing import free_off_loop, wait_until_freed


@asynccontextmanager
async def pause_freeing():
    """Keep this loop's freeing thread busy during the block, and then wait for its other work.

    So what is freed within the block was freed by the loop itself.
    """
    may_go_on = threading.Event()
    free_off_loop(may_go_on.wait)
    try:
        yield
    finally:
        may_go_on.set()
    async with asyncio.timeout(30):
        await wait_until_freed()


def count_descriptors(memory_name):
    """Return how many descriptors this process has of the memfds with that name."""
    count = 0
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # Another thread has closed it meanwhile.
            count += str(link.readlink()) == f"/memfd:{memory_name} (deleted)"
    return count
