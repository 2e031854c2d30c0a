"""One round on a new queue: all ranks put, and one consumer or many read it to its end."""

import itertools
import random
import threading
from contextlib import suppress
from functools import partial

import runtime
from tests.stress import shaking
from tests.stress.shaking import GAVE_UP, draw_timeout, history, interrupt, shake


class QueueRound:
    def __init__(self, seed, *, lease):
        plan = random.Random(seed)
        self.size = plan.choice([1, 4, 64])
        self.has_one_consumer = plan.random() < 0.5
        self._seed = seed
        self._lease = lease
        self._producer_numbers = itertools.count()
        self._finished_producers = threading.Semaphore(0)

    def run(self):
        rank = shaking.get_rank()
        self._queue = runtime.DataQueue(self._seed, is_master=rank == 0, size=self.size)
        tasks = [self._produce]
        threads = [self._produce_sync, self._close]
        if not self.has_one_consumer:
            tasks += [self._consume] * 2
            threads.insert(0, self._consume_sync)
        elif rank == 2:
            tasks.append(self._consume)
        shaking.run_together(self._seed, tasks, threads)

        runtime.barrier("consumed")
        if rank == 0:
            left = self._queue.statistics()
            if left.depth or left.leased:
                shaking.report_fault("all consumers have seen the end too early", left)

    async def disturb(self, rng):
        """Take leases, and never settle them."""
        queue = runtime.DataQueue(self._seed)
        while not self.has_one_consumer:
            await shake(rng, partial(queue.get_async, 2, lease=True))

    def _list_puts(self, rng):
        """Yield the items and the options of one producer's puts."""
        producer = (shaking.get_rank(), next(self._producer_numbers))
        for first in range(0, 12, 2):
            values = [shaking.make_value(rng, (*producer, first + more)) for more in range(2)]
            group = rng.choice([None, first]) if self.size > 1 else None
            yield values, {"timeout": draw_timeout(rng), "group": group}
        self._finished_producers.release()

    def _note_put(self, values, taken):
        for place, (key, _) in enumerate(values):
            has_gone_in = None if taken is GAVE_UP else taken is None or place < taken
            history.append(("put", key, has_gone_in))

    async def _produce(self, rng):
        for values, options in self._list_puts(rng):
            try:
                taken = await shake(rng, partial(self._queue.put_async, *values, **options))
            except runtime.Timeout as error:
                taken = error.taken
            self._note_put(values, taken)

    def _produce_sync(self, rng):
        for values, options in self._list_puts(rng):
            try:
                taken = interrupt(rng, partial(self._queue.put, *values, **options))
            except runtime.Timeout as error:
                taken = error.taken
            self._note_put(values, taken)

    def _close(self, _rng):
        for _ in range(2):
            self._finished_producers.acquire()
        runtime.barrier("produced")
        self._queue.close()

    def _draw_get_options(self, rng):
        batch_size = rng.randint(1, 3)
        min_size = rng.randint(1, min(batch_size, self.size))
        sizes = {"batch_size": batch_size, "min_size": min_size}
        return sizes | {"lease": self._lease, "timeout": draw_timeout(rng)}

    def _note_got(self, value):
        is_ordered = self.has_one_consumer and not self._lease
        history.append(("got", shaking.read_key(value), is_ordered))

    async def _consume(self, rng):
        with suppress(runtime.Closed, StopAsyncIteration):
            while True:
                if self._lease or rng.random() < 0.7:
                    with suppress(runtime.Timeout):
                        await self._get_batch(rng)
                else:
                    await self._iterate_briefly(rng)

    async def _get_batch(self, rng):
        got = await shake(rng, partial(self._queue.get_async, **self._draw_get_options(rng)))
        for item in [] if got is GAVE_UP else got:
            if not self._lease:
                self._note_got(item)
                continue
            is_kept = rng.random() < 0.8
            while await shake(rng, item.ack_async if is_kept else item.nack_async) is GAVE_UP:
                pass
            if is_kept:
                self._note_got(item.value)

    async def _iterate_briefly(self, rng):
        """Take a few items with an iterator, and drop it, maybe inside a group."""

        async def take_next():
            return await anext(items, None)

        items = aiter(self._queue)
        try:
            for _ in range(rng.randint(1, 3)):
                value = await shake(rng, take_next)
                if value is None:
                    raise StopAsyncIteration
                if value is not GAVE_UP:
                    self._note_got(value)
        finally:
            items.close()

    def _consume_sync(self, rng):
        with suppress(runtime.Closed):
            while True:
                with suppress(runtime.Timeout):
                    got = interrupt(rng, partial(self._queue.get, **self._draw_get_options(rng)))
                    for item in [] if got is GAVE_UP else got:
                        while self._lease and interrupt(rng, item.ack) is GAVE_UP:
                            pass
                        self._note_got(item.value if self._lease else item)
