"""Workers that answer prompts in fake time."""

import heapq
import itertools
from collections import Counter

from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.rollouts.window import PromptWindow

FAILURE = object()
UNREACHABLE = object()
POLL_S = 0.25


class World:
    """Workers whose `answer(position, began_at)` gives the seconds that it takes and its value."""

    def __init__(self, answer, error_type="ValueError"):
        self.answer = answer
        self.error_type = error_type
        self.now = 0.0
        self.calls = Counter()
        self.skipped = []

    def start(self, limits, ledger):
        """Begin a loop, and forget the calls of the one before."""
        self.limits = limits
        self.ledger = ledger
        self.window = PromptWindow(limits, ledger)
        self.version = 0
        self.in_flight = []
        self.order = itertools.count()

    def next_batch(self, is_lost=lambda: False, has_owner_died=lambda: False):
        """Do what the collector does, and return the positions of the batch."""
        window = self.window
        deadline = self.now + 100_000
        while True:
            while self.in_flight and self.in_flight[0][0] <= self.now:
                self._settle(*heapq.heappop(self.in_flight)[2:])
            if has_owner_died():
                for prompt in filter(lambda _: is_lost(), window.list_kept()):
                    window.record_loss(prompt, self.now)
            for prompt in window.take_calls(self.now):
                seconds, value = self._call(prompt)
                call = (self.now + seconds, next(self.order), prompt, value, self.version)
                heapq.heappush(self.in_flight, call)
            assert len(self.in_flight) <= self._count_allowed_calls()
            if window.fill_batch():
                lost = [prompt for prompt in window.batch.values() if is_lost()]
                if not lost:
                    break
                for prompt in lost:
                    window.record_loss(prompt, self.now)
            next_answer_at = self.in_flight[0][0] if self.in_flight else deadline
            self.now = min(next_answer_at, self.now + POLL_S)
            assert self.now < deadline, "the loop stands still"

        batch = window.take_batch()
        self.ledger.record(batch.finished, batch.counts, batch.put_off)
        assert window.ages == [self.version - version for _, version in batch.results]
        assert max(window.ages, default=0) <= self.limits.max_staleness
        self.version += 1
        return [position for position, _ in batch.results]

    def play(self, limits, ledger=None):
        self.start(limits, ledger or PromptLedger())
        return list(iter(self.next_batch, []))

    def _call(self, prompt):
        if prompt.position in self.window.retries.culprits:
            return 0, FAILURE
        self.calls[prompt.position] += 1
        prompt.lost_worker = f"worker-{self.calls.total()}"
        return self.answer(prompt.position, self.now)

    def _count_allowed_calls(self):
        limits = self.limits
        return limits.batch_size * (limits.prefetch + 1) + limits.min_last_batch

    def _settle(self, prompt, value, version):
        if value in (FAILURE, UNREACHABLE):
            self.window.record_failure(prompt, self.now, value is UNREACHABLE, self.error_type)
            if prompt.outcome == "skipped":
                self.skipped.append(prompt.position)
        else:
            result = None if value is None else (prompt.position, version)
            self.window.record_result(prompt, result, self.now)


def flatten(batches):
    return list(itertools.chain(*batches))
