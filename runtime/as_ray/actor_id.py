"""Define the id by which handles, contexts and errors name an actor."""

from __future__ import annotations

import hashlib
from typing import NamedTuple


class ActorId(NamedTuple):
    """The identity of an actor. A job never uses the name of a role twice."""

    job_id: str
    role: str

    def binary(self) -> bytes:
        """Return the id as 16 bytes."""
        return hashlib.blake2b(f"{self.job_id}/{self.role}".encode(), digest_size=16).digest()

    def hex(self) -> str:
        """Return the id as 32 hexadecimal digits."""
        return self.binary().hex()
