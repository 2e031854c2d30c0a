"""How a link ends when the fault is this process's own: no descriptor, no memory, or a bug.

Such a link has lost a record, which somebody may wait for. So it is never only logged: the link
ends, and both sides fail the calls on it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from runtime.base import limits
from runtime.errors import WireError
from runtime.transport.base import Link, Record, TrafficClass
from runtime.transport.memory import NO_MEMORY

logger = logging.getLogger(__name__)


def report_failure(own_peer: str, link: Link, error: Exception) -> str:
    """Log why `link` cannot go on, and return the reason that both of its ends are given."""
    reason = f"{own_peer} cannot go on with the connection: {limits.explain(error)}"
    is_expected = isinstance(error, OSError | MemoryError)
    traceback = None if is_expected else error
    logger.warning("the link to %s is ended: %s", link.peer, reason, exc_info=traceback)
    return reason


def describe_rejection(error: WireError) -> str:
    """Return why a link was ended for a message that could not be taken."""
    return str(error) if error.reason == NO_MEMORY else f"broke the protocol: {error}"


class FailedLink:
    """An outbound link that could not be made. It is lost in the next pass of the loop."""

    delivers_after_death = True  # nothing leaves
    outbound = True

    def __init__(
        self,
        own_peer: str,
        peer: str,
        traffic_class: TrafficClass,
        error: Exception,
        lost: Callable[[Link, str], None],
    ) -> None:
        self.peer = peer
        self.traffic_class = traffic_class
        reason = f"{own_peer} cannot connect: {limits.explain(error)}"
        self._telling = asyncio.get_running_loop().call_soon(lost, self, reason)

    def send(self, record: Record, ordered: bool = True) -> None:
        pass

    def send_now(self, record: Record) -> bool:
        return False

    def count_queued_bytes(self) -> int:
        return 0

    def close(self) -> None:
        self._telling.cancel()
