"""Send fewer requests at once to a server that refuses some as too many."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

_GROWTH_PER_REQUEST = 1 / 8
"""A server that is at its limit then refuses about one request in nine."""


class ConnectionLimit:
    """The number of connections on which the threads of one process transfer data.

    It falls to the number that the server is serving when it refuses a request, and then grows
    back. A refused thread gives its connection up while it pauses. Requests outside of `apply`
    never wait, so that a heartbeat does not queue behind a checkpoint.
    """

    def __init__(self, most: int, longest_wait_s: float) -> None:
        self._most = most
        self._longest_wait_s = longest_wait_s
        self._limit = float(most)
        self._limited_threads: set[int] = set()
        self._connected_threads: set[int] = set()
        self._changed = threading.Condition()

    @contextmanager
    def apply(self) -> Iterator[None]:
        """Count this thread's request against the limit, until the block has read its answer."""
        thread = threading.get_ident()
        self._limited_threads.add(thread)
        try:
            yield
        finally:
            with self._changed:
                self._limited_threads.discard(thread)
                self._connected_threads.discard(thread)
                self._limit = min(self._most, self._limit + _GROWTH_PER_REQUEST)
                self._changed.notify(self._count_free_connections())

    def wait_for_connection(self) -> None:
        """Wait until this thread may send. Call this before each attempt."""
        thread = threading.get_ident()
        if thread not in self._limited_threads or thread in self._connected_threads:
            return
        with self._changed:
            # Limit the wait, and then send anyway. Otherwise, if the server fell silent, the queued
            # threads would run into their timeouts one after the other.
            self._changed.wait_for(self._count_free_connections, self._longest_wait_s)
            self._connected_threads.add(thread)

    def note_refusal(self) -> None:
        """Lower the limit, since the server has throttled this thread's attempt."""
        thread = threading.get_ident()
        with self._changed:
            if thread in self._connected_threads:
                self._connected_threads.remove(thread)
                self._limit = max(1, min(self._limit, len(self._connected_threads)))
                self._changed.notify(self._count_free_connections())

    def _count_free_connections(self) -> int:
        return max(0, int(self._limit) - len(self._connected_threads))
