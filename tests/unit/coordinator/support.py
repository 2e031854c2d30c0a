"""A coordinator on a free loopback port, and workers of it in the same process."""

from contextlib import AsyncExitStack, asynccontextmanager

from runtime import CoordinatorService, TrainingOrchestrator


class Run:
    """A running coordinator at `url`. Its workers leave before it ends."""

    def __init__(self, url, stack):
        self.url = url
        self._stack = stack

    def make_worker(self, worker_id=None, **options):
        worker = TrainingOrchestrator(worker_id, self.url, **options)
        self._stack.push_async_callback(worker.deregister)
        return worker

    async def register_all(self, count):
        workers = [self.make_worker(rank=rank, world_size=count) for rank in range(count)]
        for worker in workers:
            await worker.register_worker()
        return workers


@asynccontextmanager
async def coordinator():
    async with CoordinatorService(address="127.0.0.1:0") as service, AsyncExitStack() as stack:
        yield Run(service.address, stack)
