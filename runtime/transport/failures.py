"""Ends links for faults of this process, and words the reasons for which links end.

A process may lack descriptors or memory, or have a bug. Its link has then lost a record, which
somebody may wait for. So such a fault is never only logged: the link ends, and both sides fail the
calls on it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from runtime.base import limits
from runtime.errors import WireError
from runtime.transport.base import Link, Record, TrafficClass
from runtime.transport.memory import NO_MEMORY
from runtime.wire import frames

logger = logging.getLogger(__name__)

_MAX_REASON_LENGTH = 1000


def report_failure(own_peer: str, link: Link, error: Exception) -> str:
    """Log why `link` cannot go on, and return the reason that both of its ends are given."""
    reason = f"{own_peer} cannot go on with the connection: {limits.explain(error)}"
    is_expected = isinstance(error, OSError | MemoryError)
    traceback = None if is_expected else error
    logger.warning("the link to %s is ended: %s", link.peer, reason, exc_info=traceback)
    return reason


def describe_rejection(error: WireError) -> str:
    """Return the reason for a link that was ended because a message could not be accepted."""
    if error.reason == NO_MEMORY:
        return str(error)
    return f"broke the protocol: {error}"


def describe_bye(batch: frames.RecordBatch) -> str:
    """Return the reason in a BYE, the message by which a peer ends a link.

    Raises `WireError` if the message is malformed.
    """
    (reason,) = frames.decode_texts(batch, 1)
    return reason[:_MAX_REASON_LENGTH] or "closed by the peer"


class FailedLink:
    """An outbound link that could not be made. It is lost in the next pass of the loop."""

    delivers_after_death = True  # This holds trivially, since the link never sends a record.
    outbound = True

    def __init__(
        self,
        own_peer: str,
        peer: str,
        traffic_class: TrafficClass,
        error: Exception,
        on_link_lost: Callable[[Link, str], None],
    ) -> None:
        self.peer = peer
        self.traffic_class = traffic_class
        reason = f"{own_peer} cannot connect: {limits.explain(error)}"
        self._loss_report_handle = asyncio.get_running_loop().call_soon(on_link_lost, self, reason)

    def send(self, record: Record, ordered: bool = True) -> None:
        pass

    def send_now(self, record: Record) -> bool:
        return False

    def count_queued_bytes(self) -> int:
        return 0

    def close(self) -> None:
        self._loss_report_handle.cancel()
