"""Send inputs in batches while they take less time than a call costs.

A batch is only a short cut. An input for which it brings no rows gets a call of its own, so the
rules for failures are those of single calls. `calls/handlers/input_batch.py` is the worker's side.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import Any

from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.handlers.input_batch import SPLIT_METHOD, BatchAnswer
from runtime.datasets.rollouts.retries import Prompt
from runtime.wire import codec

_MAX_INPUT_S = 0.0005
"""Slower inputs go singly, so that an async handler still runs many of them at once."""
_FULL_SIZE = 256
"""The size of a batch of the slowest such inputs. Quicker ones get as much time, but no more."""
_MAX_SIZE = 1024
_GROWTH = 4
_MAX_OPEN_PER_WORKER = 2
_OVERDUE_S = 0.25
_MIN_PAUSE_S = 1.0
_MAX_PAUSE_S = 30.0
_MAX_PROBED_CALL_S = 2.0


@dataclass
class OpenBatch:
    """A batch whose call has not ended."""

    future: Future[BatchAnswer]
    unanswered: set[int]
    """The positions of the inputs for which the worker has not answered yet."""
    checked_at: float


class Batches:
    """Chooses the size of batches, and splits those that are overdue."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self.size = 1
        """How many inputs the next batch has. With 1, inputs are sent singly."""
        self.open: dict[Prompt, OpenBatch] = {}
        """The batches in flight, each under a prompt that stands for its call."""
        self.early_answers = deque[tuple[Prompt, BatchAnswer]]()
        """The answers to splits. The peer loop adds them."""
        self._last_batch_at = -math.inf
        self._pause_s = _MIN_PAUSE_S
        """For how long inputs go singly before the next batch measures the handler."""

    def is_wanted(self, workers: int, call_s: float, now: float) -> bool:
        """Return whether a batch is to begin now. `call_s` is the mean time of recent calls."""
        if self.size > 1:
            self._last_batch_at = now
            # Do not count a batch that is down to one input, which may run for minutes.
            unsplit = sum(len(batch.unanswered) > 1 for batch in self.open.values())
            return unsplit < _MAX_OPEN_PER_WORKER * max(workers, 1)
        # Let a batch of one input measure the handler. The time of a call includes its queues.
        if now < self._last_batch_at + self._pause_s or not 0 < call_s < _MAX_PROBED_CALL_S:
            return False
        self._last_batch_at = now
        return True

    def adapt_size(self, finished: int, seconds: float) -> None:
        """Note that a worker has finished so many inputs of a batch in so many seconds."""
        are_short = seconds < finished * _MAX_INPUT_S
        # Try batches less often if short and slow inputs are mixed, since each try stalls the map
        # until its batches are split.
        if self.size > 1 and not are_short:
            self._pause_s = min(2 * self._pause_s, _MAX_PAUSE_S)
        elif are_short and finished >= _FULL_SIZE:
            self._pause_s = _MIN_PAUSE_S
        if not are_short:
            self.size = 1
            return
        input_s = max(seconds / finished, _MAX_INPUT_S * _FULL_SIZE / _MAX_SIZE)
        limit = round(_MAX_INPUT_S * _FULL_SIZE / input_s)
        self.size = min(max(_GROWTH * finished, self.size), limit)

    def split_overdue(self, now: float) -> None:
        """Ask the workers for the inputs that wait behind a slow one, and for the rows so far."""
        for prompt, batch in self.open.items():
            if len(batch.unanswered) > 1 and now > batch.checked_at + _OVERDUE_S:
                batch.checked_at = now
                self._endpoint.mailbox.run(self._request_split, prompt, batch.future)

    def _request_split(self, prompt: Prompt, future: Future[BatchAnswer]) -> None:
        def take_answer(_: object, answer: Any, __: object) -> None:
            # Ignore an error. If the worker is lost, the batch's own call fails too.
            if answer is not None:
                self.early_answers.append((prompt, answer))

        for call in future._list_calls():
            if call.link is not None and not future.done():
                payload = codec.encode_arguments((call.id,))
                self._endpoint.caller.call(call.target, SPLIT_METHOD, payload, take_answer)
