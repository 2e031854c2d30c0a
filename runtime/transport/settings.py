"""Holds the settings of a process's links, and decides where the process listens."""

from __future__ import annotations

from dataclasses import dataclass

from runtime.transport.address import Address
from runtime.transport.security import Security
from runtime.wire import frames

KEEPALIVE_S = 10
"""The time between TCP's probes of an idle connection."""

_PAUSED_PEER_S = 25.0
"""With `connect_s`, this must stay below `_OUTAGE_GAP_S` of `control/requester.py`."""


@dataclass(frozen=True, slots=True)
class SocketSettings:
    """The timeouts, sizes and keys of a transport. Times are in seconds."""

    connect_s: float = 5.0
    """How long a dial waits for a peer that does not listen yet."""
    paused_peer_s: float = 0.0
    """How much longer it waits for a peer that listens and is silent, as a paused one is."""
    outage_s: float = 30.0
    """The longest outage of the network that an idle tcp:// link is certain to survive."""
    linger_s: float = 1.0
    """How long a closing link waits for a peer that takes nothing of what is left to send."""
    high_water_bytes: int = 8 * 1024 * 1024
    """How much of a link's large buffers ZeroMQ may hold. Further records wait in the link."""
    batch_bytes: int = 64 * 1024
    """Once a link has queued this many bytes, it sends them without waiting for more records."""
    zero_copy_bytes: int = 64 * 1024
    """Buffers of at least this size are sent and received without a copy."""
    split_bytes: int = 1024 * 1024
    """A record with this many bytes of buffers travels in pieces, so that others can go between."""
    piece_bytes: int = 1024 * 1024
    """The most bytes in one of those pieces. Both ends of a link must have the same value."""
    stripes: int = 4
    """How many TCP connections beside a link carry its pieces, in each direction."""
    stripe_wait_s: float = 0.25
    """How long pieces wait for new stripes, before they begin to travel on the link itself."""
    stripe_idle_s: float = 90.0
    """Stripes are closed when they were idle for once to twice this time.

    So they outlast a training step of a minute. Idle stripes cost threads, but hardly any memory.
    """
    stripe_retry_s: float = 60.0
    """How long a link does without stripes that did not come up. Each failure doubles this."""
    turn_s: float = 0.002
    """How long one socket may keep the loop busy before other callbacks get their turn."""
    unsent_messages: int = 4
    """How many messages of a link ZeroMQ holds until they are written.

    Few are enough, since the socket signals at once when it has room. And memory that is used
    again soon is warm.
    """
    unread_messages: int = 16
    """How many messages of a link ZeroMQ holds until this process reads them."""
    limits: frames.FrameLimits = frames.LIMITS
    security: Security | None = None
    """The keys that encrypt tcp://. Without keys, the process has no tcp:// links."""
    accept_from: tuple[str, ...] = ()
    """The IP addresses from which tcp:// connections are accepted. If empty, all are."""
    ports: tuple[int, int] | None = None
    """The lowest and highest port to try if an address has TCP port 0. If None, the kernel chooses.
    """
    insecure: bool = False
    """Whether tcp:// is allowed without keys. This is for measurements."""

    @property
    def keepalive_probes(self) -> int:
        """Return how many unanswered probes end a TCP connection."""
        # Add one probe, so that the master declares a silent host lost before its connections end.
        # Linux allows at most 127 probes.
        return min(int(self.outage_s / KEEPALIVE_S) + 1, 127)


def plan_listening(
    ipc: str,
    host: str,
    keys: tuple[bytes, bytes, frozenset[bytes]] | None,
    accept_from: tuple[str, ...],
    ports: tuple[int, int] | None,
    heartbeat_timeout_s: float | None = None,
) -> tuple[str, SocketSettings | None]:
    """Return the addresses at which a process of a job is to listen, and its settings.

    It listens at `ipc`, and also by TCP if it has an IP address `host`. `keys` are the fields of a
    `Security`.
    """
    if not host:
        return ipc, None
    security = Security(*keys) if keys else None
    settings = SocketSettings(
        security=security,
        accept_from=accept_from,
        ports=ports,
        paused_peer_s=_PAUSED_PEER_S,
        outage_s=heartbeat_timeout_s or SocketSettings().outage_s,
    )
    return f"{ipc} {Address('tcp', host)}", settings
