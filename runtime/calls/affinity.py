"""Remember the member of each key of `RoleGroup.options(affinity=key)`, in bounded memory."""

from __future__ import annotations

import threading
from collections.abc import Hashable
from dataclasses import dataclass
from functools import lru_cache
from numbers import Integral
from uuid import UUID
from weakref import WeakValueDictionary

from runtime.calls.routes import Route
from runtime.errors import MisuseError

MAX_IDLE_KEYS = 100_000
"""So many of the latest keys are remembered, besides those that a group or a call still uses."""


@dataclass(slots=True, weakref_slot=True)
class Affinity:
    """What is known of one key. Only the peer loop changes it."""

    route: Route | None = None
    """The route to the key's member. None until the key's first call."""


class AffinityTable:
    """The keys of this process. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._in_use = WeakValueDictionary[int, Affinity]()
        # The cache's references keep the latest keys alive when nothing else does.
        self._find_recent = lru_cache(MAX_IDLE_KEYS)(self._find_or_create)

    def find(self, scope: str, key: Hashable) -> Affinity:
        """Return the affinity of `key`, which is another for each `scope`."""
        _check_key(key)
        # A key may be a whole prompt, so only its hash is kept. Two keys with one hash merely
        # share a member.
        return self._find_recent(hash((scope, key)))

    def _find_or_create(self, key_hash: int) -> Affinity:
        with self._lock:
            return self._in_use.setdefault(key_hash, Affinity())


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
