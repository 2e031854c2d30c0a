"""Decodes answers, and keeps what may take long off the peer loop.

Unpickling runs the user's code, and may import a library for many seconds. So may the first tensor
that a process gets. Such answers are decoded on a thread. Later answers of the same callee wait
behind them, so that futures finish in the order of the answers; those of other callees do not wait.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Any

from runtime.base import gpu
from runtime.base.threads import ElasticThreadPool
from runtime.calls.mailbox import Mailbox
from runtime.errors import Closed

Decode = Callable[[], Any]
Deliver = Callable[[Any], None]


class AnswerDecoder:
    """Runs `decode` functions on threads, in order for each source. Used on the peer loop."""

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox = mailbox
        self._threads = ElasticThreadPool("runtime-decode")
        self._waiting: dict[Hashable, deque[tuple[Decode, Deliver]]] = {}
        """For each source that a thread works for, the answers that have come since."""

    def is_busy(self, source: Hashable) -> bool:
        """Tell whether an answer of `source` is being decoded."""
        return source in self._waiting

    def submit(self, source: Hashable, decode: Decode, deliver: Deliver) -> None:
        """Call `decode`, which must not raise, on a thread, and `deliver(its result)` on the loop."""
        if source in self._waiting:
            self._waiting[source].append((decode, deliver))
        else:
            self._start(source, deque([(decode, deliver)]))

    def _start(self, source: Hashable, batch: deque[tuple[Decode, Deliver]]) -> None:
        self._waiting[source] = deque()
        try:
            self._threads.submit(partial(self._decode_batch, source, batch))
        except RuntimeError:
            # The process has as many threads as it may. Or it exits, and Python 3.12.0 to 3.12.2
            # then start none. To hold up the loop is better than to lose the answers.
            self._decode_batch(source, batch)

    def _decode_batch(self, source: Hashable, batch: deque[tuple[Decode, Deliver]]) -> None:
        gpu.apply_to_thread()
        with suppress(Closed):  # The calls have failed with their endpoint.
            while len(batch) > 1:
                decode, deliver = batch.popleft()
                self._mailbox.post(deliver, decode())
            decode, deliver = batch.popleft()
            self._mailbox.post(self._finish_batch, source, deliver, decode())

    def _finish_batch(self, source: Hashable, deliver: Deliver, decoded: Any) -> None:
        later = self._waiting.pop(source)
        if later:
            self._start(source, later)
        deliver(decoded)
