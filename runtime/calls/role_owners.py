"""Keeps the owner of a role alive for as long as a handle on one of its workers is.

A worker group ends when its object is collected. Its actors, proxies and streams therefore refer to
that object, and find it here by the role's name.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

_owners = WeakValueDictionary[str, object]()
_pinned: dict[str, object] = {}


def register(role: str, owner: object) -> None:
    """Name the object whose life is that of the role."""
    _owners[role] = owner
    _pinned.pop(role, None)


def find_owner(role: str) -> object | None:
    """Return what a handle on the role has to refer to. Most roles have no owner."""
    return _owners.get(role)


def pin(role: str) -> None:
    """Keep the owner until `unpin`: a handle leaves this process, and nobody tells of its end."""
    owner = _owners.get(role)
    if owner is not None:
        _pinned[role] = owner


def unpin(role: str) -> None:
    """Let go of the owner of a role that has ended."""
    _pinned.pop(role, None)
