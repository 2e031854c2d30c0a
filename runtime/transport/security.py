"""Holds the keys of a job, and decides which peers they admit.

`zmq_transport.generate_keys` makes the keys, and `zmq_transport.Authenticator` checks them at every
handshake.
"""

from __future__ import annotations

from typing import NamedTuple


class Security(NamedTuple):
    """The CURVE keys of a process. All processes of a job have the same, which prove membership.

    The keys travel to agents over their standard input, and to workers with their spec. They never
    stand in argv, in the environment, or in a file that others can read. `repr` shows no secret.
    """

    public: bytes
    """The raw public key, of 32 bytes."""
    secret: bytes
    """The raw secret key, of 32 bytes."""
    allowed: frozenset[bytes]
    """The public keys of the peers that may connect."""

    def __repr__(self) -> str:
        return f"Security(public={self.public.hex()}, {len(self.allowed)} allowed)"

    def admits(self, mechanism: bytes, key: bytes) -> bool:
        """Return whether a client may connect that has proved to own the public `key`."""
        return mechanism == b"CURVE" and key in self.allowed
