"""Wait for the threads of requests that have not called `update`, in an in-flight update."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from runtime.calls.handlers.gate import HandlerGate
from runtime.calls.handlers.incoming import IncomingCall
from runtime.errors import Timeout
from runtime.weights.forward_passes import is_in_forward_pass
from runtime.weights.receive import loop_pause
from runtime.weights.receive.half_written import HalfWrittenGuard
from runtime.weights.receive.loop_pause import RequestPause
from runtime.weights.receive.thread_clocks import Patience, ThreadClocks
from runtime.weights.receive.update_waits import UpdateWaiter
from runtime.weights.shards import Weights


class RequestWork:
    """Finds the work on threads that may belong to one of the requests in `list_requests()`.

    A pool may also run an endless loop in the background, which no update could await. Such work
    outlives all requests that were running when it was first seen.
    """

    def __init__(self, gate: HandlerGate, list_requests: Callable[[], set[IncomingCall]]) -> None:
        self._gate = gate
        self._list_requests = list_requests
        self._possible_owners: dict[object, set[IncomingCall]] = {}

    def find(self) -> dict[int, object]:
        """Return what `find_thread_work` does, without the work that no request can own."""
        work_by_thread = loop_pause.find_thread_work(self._gate)
        running = self._gate.list_running()
        self._possible_owners = {
            work: self._possible_owners.get(work, running) for work in work_by_thread.values()
        }
        requests = self._list_requests()
        return {
            thread: work
            for thread, work in work_by_thread.items()
            if not requests.isdisjoint(self._possible_owners[work])
        }


class RequestThreads:
    """The wait of one attempt for sync handlers, and for the work of thread pools."""

    def __init__(self, work: RequestWork, waiter: UpdateWaiter, patience: Patience) -> None:
        self.next_patience: Patience | None = None
        """The patience for later updates, if this one has given up on a thread."""
        self._work = work
        self._waiter = waiter
        self._patience = patience
        self._clocks = ThreadClocks(watches_process=True)

    def wait_before_pause(self) -> None:
        """Wait for the work that runs now, so that a slow tool does not hold up async requests."""
        # Watch only the awaited threads' clocks, and not the whole process. The async requests keep
        # the process busy, which says nothing about those threads.
        self._clocks = ThreadClocks()
        started_at = time.monotonic()
        awaited = set(self._work.find().items())
        while awaited and self._waiter.seconds_left > 0:
            threads = {thread for thread, _ in awaited}
            if self._clocks.is_sample_due and self._clocks.are_waiting(threads, self._patience):
                self.next_patience = self._clocks.shorten(self._patience)
                break
            loop_pause.sleep_between_looks(self._waiter, started_at)
            awaited &= set(self._work.find().items())
        # From now on, wait no longer for a polling thread than for a blocked one. Work that has
        # begun meanwhile is awaited during the pause, and that wait holds up all requests.
        self._patience = self._patience.limit_polling(0)

    @contextmanager
    def wait_and_block(
        self, pause: RequestPause, weights: Weights, guard: HalfWrittenGuard
    ) -> Iterator[None]:
        """Enter a `with` block once all work has ended, or only waits outside of a forward pass."""
        started_at = time.monotonic()
        with ExitStack() as blocking:
            while True:
                idle_threads = self._wait_until_idle(pause, started_at)
                if idle_threads:
                    # Block the threads that are left, since they may wake up during the transfer.
                    limit_s = self._waiter.stall_timeout_s
                    blocking.enter_context(guard.block_threads(idle_threads, weights, limit_s))
                # Check the stacks too. A thread may be idle inside a forward pass, as when it waits
                # for another process.
                if not is_in_forward_pass(weights):
                    break
                blocking.close()
                self._check_timeout(started_at)

            if idle_threads and self.next_patience is None:
                self.next_patience = self._clocks.shorten(self._patience)
            loop_pause.wait_for_gpu()
            yield

    def _wait_until_idle(self, pause: RequestPause, started_at: float) -> set[int]:
        """Wait until all work has ended or only waits, and return the threads that are left."""
        while True:
            # Sleep first, so that a pool has time to start work that it was just given.
            loop_pause.sleep_between_looks(self._waiter, started_at)
            threads = loop_pause.find_loop_threads(pause.list_running_loops())
            threads.update(self._work.find())
            if not threads and not pause.has_known_work():
                return threads
            if self._clocks.is_sample_due:
                if self._clocks.are_idle(threads, self._patience):
                    return threads
                self._check_timeout(started_at)

    def _check_timeout(self, started_at: float) -> None:
        # Even with `timeout=0`, allow enough time to find out that a thread is only waiting.
        has_had_time = time.monotonic() - started_at > 2 * self._patience.blocked_s
        if has_had_time and self._waiter.seconds_left == 0:
            waited_s = self._waiter.waited_s
            reason = (
                f"timed out after {waited_s:.1f} s: waiting for the threads of running requests"
            )
            raise Timeout(reason, waited_s)
