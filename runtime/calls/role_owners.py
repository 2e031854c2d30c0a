"""Keep the owner of a role alive for as long as a handle on one of its workers is.

A worker group ends when its object is collected. Its actors, proxies and streams therefore refer to
that object, and find it here by the role's name.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

_owner_by_role = WeakValueDictionary[str, object]()
"""The owner of each role that has one, by the role's name."""

_pinned_owners: dict[str, object] = {}
"""The owners that stay alive until their role ends, even without a handle in this process."""


def register(role: str, owner: object) -> None:
    """Record that `role` ends when the object `owner` is collected."""
    _owner_by_role[role] = owner
    _pinned_owners.pop(role, None)


def find_owner(role: str) -> object | None:
    """Return the object whose collection would end `role`, or None, as for most roles.

    A handle on the role has to keep that object alive.
    """
    return _owner_by_role.get(role)


def pin(role: str) -> None:
    """Keep the owner of `role` alive until `unpin`, for a handle that goes to another process."""
    owner = _owner_by_role.get(role)
    if owner is not None:
        _pinned_owners[role] = owner


def unpin(role: str) -> None:
    """Stop keeping the owner object of `role` alive, since the role has ended."""
    _pinned_owners.pop(role, None)
