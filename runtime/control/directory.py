"""Keep the job's registered names, each of which one living process owns.

For example, a queue's owner registers the queue's name with its address, and clients look it up.
When the owner is lost its names become free, and another process may register them.
"""

from __future__ import annotations

from typing import Any

from runtime.base.messages import Payload, decode, encode
from runtime.base.wait_records import OpenWait
from runtime.control.membership.events import ActorsRestarting
from runtime.control.state_machine import (
    CallId,
    Changed,
    ControlRequest,
    Effect,
    Later,
    Reply,
    StateMachine,
)
from runtime.errors import MisuseError


class NameRecord(Payload):
    """A name's owner, and the value that it has registered."""

    owner: str
    """The owning process. It is empty if the owner has left a last value and given the name up."""
    value: Any
    last_owner: str = ""
    """The process that has given the name up."""


class _DirectoryRequest[AnswerT](ControlRequest[AnswerT]):
    """A request to the name directory."""

    state_machine = "directory"


class RegisterName(_DirectoryRequest[None], tag="register"):
    """Makes the caller the owner of a name. It fails if another living process owns the name."""

    name: str
    value: Any = None
    last: bool = False
    """If true, the caller gives the name up, and its value stays until the name is registered
    again, or the caller restarts.
    """


class LookUpName(_DirectoryRequest[NameRecord], tag="lookup"):
    """Asks for the record of a name, and waits until there is one."""

    read_only = True

    name: str

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for the name's owner."""
        return OpenWait("other", f"an owner of {self.name!r}", on)


class ListNames(_DirectoryRequest[list[str]], tag="names"):
    """Asks for all names in sorted order, or only for those of one owner."""

    read_only = True

    owner: str = ""


DirectoryRequest = RegisterName | LookUpName | ListNames


class NameDirectory(StateMachine):
    """The state machine that maps names to their owners and values."""

    accepts = DirectoryRequest
    listens_to = (ActorsRestarting,)

    def __init__(self) -> None:
        self._records: dict[str, NameRecord] = {}

    def handle(self, request: DirectoryRequest, call: CallId, now: float) -> list[Effect]:
        """Register, look up or list names."""
        match request:
            case RegisterName():
                return self._register_name(request, call)
            case LookUpName(name):
                if name in self._records:
                    return [Reply(call, self._records[name])]
                return [
                    Later(_make_name_topic(name), f"waiting for somebody to own the name {name!r}")
                ]
            case ListNames(owner):
                names = [
                    name
                    for name, record in self._records.items()
                    if not owner or record.owner == owner
                ]
                return [Reply(call, sorted(names))]

    def handle_event(self, event: ActorsRestarting, now: float) -> list[Effect]:
        """Forget the last values of restarting actors, so that look-ups wait for the new ones."""
        actors = set(event.names)
        for name, record in list(self._records.items()):
            if record.last_owner.rpartition(".")[0] in actors:
                del self._records[name]
        return []

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """Free the names of a lost process."""
        self._records = {
            name: record for name, record in self._records.items() if record.owner != peer
        }
        return []

    def dump(self) -> dict[str, Any]:
        """Return all records as plain data."""
        return {"names": encode(self._records)}

    def load(self, state: dict[str, Any]) -> None:
        """Replace all records by those that `dump` has returned."""
        self._records = decode(state["names"], dict[str, NameRecord])

    def _register_name(self, request: RegisterName, call: CallId) -> list[Effect]:
        name = request.name
        existing = self._records.get(name)
        if existing is not None and existing.owner not in ("", call.client):
            raise MisuseError(f"the name {name!r} is owned by {existing.owner}, which is alive")
        if request.last:
            self._records[name] = NameRecord("", request.value, last_owner=call.client)
        else:
            self._records[name] = NameRecord(call.client, request.value)
        return [Reply(call, None), Changed(_make_name_topic(name))]


def _make_name_topic(name: str) -> str:
    """Return the topic that wakes the waiting look-ups of a name when it is registered."""
    return f"name {name}"
