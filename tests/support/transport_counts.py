"""Read how many links a transport has open, and what it has counted since its start."""

from collections import Counter
from typing import NamedTuple

from runtime.transport.host import HostTransport
from runtime.transport.unix_transport import UnixTransport
from runtime.transport.zmq_transport import ZmqTransport


class TransportCounts(NamedTuple):
    links: int
    rejected: dict[str, int]
    """How many connections were ended for what they sent, by reason."""
    records_in: int = 0
    records_out: int = 0
    messages_in: int = 0
    messages_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0


def read_counts(transport) -> TransportCounts:
    """Add up the counts of a transport's unix and ZeroMQ parts."""
    if isinstance(transport, HostTransport):
        parts = [part for part in (transport._zmq, transport._unix) if part is not None]
    elif isinstance(transport, UnixTransport | ZmqTransport):
        parts = [transport]
    else:  # The transport of the simulated network counts for itself.
        return TransportCounts(len(transport.links), {}, **transport.counts)

    rejected = Counter()
    traffic = Counter()
    for part in parts:
        rejected.update(part._hub.rejected)
        traffic.update(part._hub.counts)
    return TransportCounts(sum(map(_count_links, parts)), dict(rejected), **traffic)


def _count_links(transport) -> int:
    if isinstance(transport, UnixTransport):
        return sum(link.outbound or link.up for link in transport._links)
    return sum(len(router.list_links()) for router in transport._list_routers())
