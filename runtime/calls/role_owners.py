"""Keep the owner of a role alive for as long as a handle on one of its workers is.

A worker group ends when its object is collected. Its actors, proxies and streams therefore refer to
that object, and find it here by the role's name.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

_owners = WeakValueDictionary[str, object]()
"""The owner of each role that has one, by the role's name."""

_pinned: dict[str, object] = {}
"""The owners that stay alive until their role ends, even without a handle in this process."""


def register(role: str, owner: object) -> None:
    """Record that `role` ends when the object `owner` is collected."""
    _owners[role] = owner
    _pinned.pop(role, None)


def find_owner(role: str) -> object | None:
    """Return the object that a handle on `role` has to keep alive. Most roles have none."""
    return _owners.get(role)


def pin(role: str) -> None:
    """Keep the owner of `role` alive until `unpin`, for a handle that goes to another process."""
    owner = _owners.get(role)
    if owner is not None:
        _pinned[role] = owner


def unpin(role: str) -> None:
    """Release the owner of a role that has ended."""
    _pinned.pop(role, None)
