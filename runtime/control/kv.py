"""Small facts by key, with versions, conditions, expiry and watching: a pure machine.

Versions come from one counter of the whole store, so a version is never used twice, not even for a key
that was deleted in between: a condition on a version cannot be met by accident. Version 0 means "there
is no such key". A key put with `ttl_s` expires that many seconds after the last put.

A watch is a long poll: it is answered when the key's version differs from the one the caller has seen
(`since`). A caller that is slow sees the newest state, not each one in between.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from runtime.control.messages import Operation, asked, operation, seconds, text, whole
from runtime.control.state_machine import CallId, Changed, Effect, Later, Message, Reply
from runtime.errors import MisuseError, VersionConflict


@dataclass(slots=True)
class _Entry:
    value: Any
    version: int


class KvStore:
    """The machine "kv".

    Operations: get{key} -> {"value", "version", "lease"} (version 0 when absent; lease:
    seconds left, or None), put{key, value, if_version?, ttl_s?} -> {"version"}, delete{key,
    if_version?} -> {"deleted"}, watch{key, since} -> as get. `value`: msgpack types.
    """

    questions = ("get", "watch")

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}
        self._expires: dict[str, float] = {}
        """Apart from the entries, since `deadline` is asked for at every command."""
        self._version = 0
        self._operations: dict[str, Operation] = {
            "get": self._get,
            "put": self._put,
            "delete": self._delete,
            "watch": self._watch,
        }

    # -- the machine --------------------------------------------------------------------------

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        return operation("kv", self._operations, message)(message, call, now)

    def tick(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for key in [key for key, at in self._expires.items() if at <= now]:
            del self._entries[key], self._expires[key]
            effects += _changed(key)
        return effects

    def get_deadline(self) -> float | None:
        return min(self._expires.values(), default=None)

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        return []

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        return []

    def explain_wait(self, call: CallId) -> str | None:
        return None

    def dump(self) -> dict[str, Any]:
        return {
            "version": self._version,
            "entries": {key: asdict(entry) for key, entry in self._entries.items()},
            "expires": dict(self._expires),
        }

    def load(self, state: dict[str, Any]) -> None:
        self._version = state["version"]
        self._entries = {key: _Entry(**entry) for key, entry in state["entries"].items()}
        self._expires = dict(state["expires"])

    # -- operations ---------------------------------------------------------------------------

    def _get(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        return [Reply(asked(message, call), self._facts(_key(message), now))]

    def _put(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call, key, ttl_s = asked(message, call), _key(message), seconds(message, "ttl_s")
        self._check(message, key, now)
        self._version += 1
        self._entries[key] = _Entry(message.get("value"), self._version)
        if ttl_s is None:
            self._expires.pop(key, None)
        else:
            self._expires[key] = now + ttl_s
        return [Reply(call, {"version": self._version}), *_changed(key)]

    def _delete(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call, key = asked(message, call), _key(message)
        self._check(message, key, now)
        if self._live(key, now) is None:
            return [Reply(call, {"deleted": False})]
        del self._entries[key]
        self._expires.pop(key, None)
        return [Reply(call, {"deleted": True}), *_changed(key)]

    def _watch(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call, key, since = asked(message, call), _key(message), whole(message, "since", 0)
        if self._version_of(key, now) != since:
            return [Reply(call, self._facts(key, now))]
        return [
            Later(f"key {key}", f"waiting for key {key!r} to {'change' if since else 'appear'}")
        ]

    # -- parts --------------------------------------------------------------------------------

    def _live(self, key: str, now: float) -> _Entry | None:
        """The entry of a key. What has expired is gone, even before a tick takes it away."""
        expired = key in self._expires and self._expires[key] <= now
        return None if expired else self._entries.get(key)

    def _version_of(self, key: str, now: float) -> int:
        entry = self._live(key, now)
        return 0 if entry is None else entry.version

    def _check(self, message: Message, key: str, now: float) -> None:
        """`if_version`, where given, must be the version that the key has."""
        if message.get("if_version") is None:
            return
        expected, found = whole(message, "if_version"), self._version_of(key, now)
        if expected != found:
            has = f"has version {found}" if found else "does not exist"
            wanted = f"version {expected}" if expected else "that it does not exist"
            raise VersionConflict(
                f"key {key!r} {has}; the condition was {wanted}", key, expected, found
            )

    def _facts(self, key: str, now: float) -> dict[str, Any]:
        entry = self._live(key, now)
        if entry is None:
            return {"value": None, "version": 0, "lease": None}
        left = self._expires[key] - now if key in self._expires else None
        return {"value": entry.value, "version": entry.version, "lease": left}


def _key(message: Message) -> str:
    key = text(message, "key")
    if not key:
        raise MisuseError(f"{message.get('op')!r} needs a key that is not empty")
    return key


def _changed(key: str) -> list[Effect]:
    return [Changed(f"key {key}")]
