"""Remember the member of each key of `RoleGroup.options(affinity=key)`, in bounded memory."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Hashable
from numbers import Integral
from uuid import UUID

import msgspec

from runtime.calls.calling.routes import Route
from runtime.errors import MisuseError

MAX_IDLE_KEYS = 100_000
"""At least so many of the latest keys are remembered, and at most twice as many that are idle."""


class Affinity(msgspec.Struct, weakref=True):
    """Holds the member of one key. Only the peer loop changes it."""

    route: Route | None = None
    """The route to the key's member. None until the key's first call."""


class AffinityTable:
    """The keys of this process. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # Keep only the hash of a key, since a key may be a whole prompt. Two keys with the same
        # hash merely share a member. Old keys are dropped a whole generation at a time, which is
        # cheaper for each new key than an exact LRU order.
        self._recent: dict[int, Affinity] = {}
        self._older: dict[int, Affinity] = {}

    def find(self, scope: str, key: Hashable) -> Affinity:
        """Return the affinity of `key`, which is another for each `scope`."""
        _check_key(key)
        key_hash = hash((scope, key))
        with self._lock:
            affinity = self._recent.get(key_hash)
            if affinity is None:
                if len(self._recent) >= MAX_IDLE_KEYS:
                    self._forget_older_keys()
                affinity = self._older.pop(key_hash, None) or Affinity()
                self._recent[key_hash] = affinity
        return affinity

    def _forget_older_keys(self) -> None:
        """Begin a new generation, and keep of the oldest what a group or a call still holds."""
        references = {key_hash: weakref.ref(each) for key_hash, each in self._older.items()}
        self._older = self._recent
        self._recent = {}
        for key_hash, reference in references.items():
            affinity = reference()
            if affinity is not None:
                self._older[key_hash] = affinity


def _check_key(key: object) -> None:
    """Refuse a key that may not equal its own copy, as a tensor does not."""
    if isinstance(key, tuple):
        for part in key:
            _check_key(part)
    elif not isinstance(key, (str, int, bytes, UUID, Integral)):
        raise MisuseError(
            f"a {type(key).__name__} cannot be an affinity: give a string, an integer, bytes, "
            "a UUID or a tuple of those, such as the id of the episode"
        )
