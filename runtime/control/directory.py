"""Keep the job's registered names, each of which one living process owns.

For example, a queue's owner registers the queue's name with its address, and clients look it up.
When the owner is lost its names become free, and another process may register them.

A name is *vacant* if its owner has died and no restart brings a next one. Any process that needs
the name may then *stand in* for that owner. The loss of a stand-in leaves the name vacant again.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from runtime.base.messages import Payload, decode, encode
from runtime.base.wait_records import OpenWait
from runtime.control.events import NameVacated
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
    """The owning process. It is empty if the name is vacant, or has only a last value."""
    value: Any
    last_owner: str = ""
    """The process that has given the name up, or has left it vacant."""
    vacancy: Any = None
    """The `NameVacated.vacancy`, or None unless the name is vacant or has a stand-in."""


class _DirectoryRequest[AnswerT](ControlRequest[AnswerT]):
    """A request to the name directory."""

    state_machine = "directory"


class RegisterName(_DirectoryRequest[bool], tag="register"):
    """Makes the caller the owner of a name. It fails if another living process owns the name.

    The answer is False if the caller does not get the name because of a stand-in.
    """

    name: str
    value: Any = None
    last: bool = False
    """If true, the caller gives the name up, and its value stays until the name is registered
    again, or the caller restarts.
    """
    stands_in: bool = False
    """If true, the caller gets the name only if the name is vacant."""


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
    listens_to = (ActorsRestarting, NameVacated)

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

    def handle_event(self, event: ActorsRestarting | NameVacated, now: float) -> list[Effect]:
        """Record a vacancy, or forget what restarting actors have left, so that look-ups wait."""
        if isinstance(event, NameVacated):
            vacant = NameRecord("", None, event.last_owner, event.vacancy)
            self._records.setdefault(event.name, vacant)
            return [Changed(_make_name_topic(event.name))]
        actors = set(event.names)
        for name, record in list(self._records.items()):
            if not record.owner and record.last_owner.rpartition(".")[0] in actors:
                del self._records[name]
        return []

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """Free the names of a lost process."""
        lost = {name: record for name, record in self._records.items() if record.owner == peer}
        for name, record in lost.items():
            if record.vacancy is None:
                del self._records[name]
            else:
                self._records[name] = replace(record, owner="", value=None)
        return []

    def dump(self) -> dict[str, Any]:
        """Return all records as plain data."""
        return {"names": encode(self._records)}

    def load(self, state: dict[str, Any]) -> None:
        """Replace all records by those that `dump` has returned."""
        self._records = decode(state["names"], dict[str, NameRecord])

    def _register_name(self, request: RegisterName, call: CallId) -> list[Effect]:
        name = request.name
        existing = self._records.get(name, NameRecord("", None))
        has_other_owner = existing.owner not in ("", call.client)
        needs_stand_in = existing.vacancy is not None
        if (has_other_owner and needs_stand_in) or (request.stands_in and not needs_stand_in):
            return [Reply(call, False)]
        if has_other_owner:
            raise MisuseError(f"the name {name!r} is owned by {existing.owner}, which is alive")
        if request.last:
            # Leave a stand-in's last value in the name of the dead owner, since only a restart of
            # that owner brings the name back.
            last_owner = existing.last_owner if needs_stand_in else call.client
            self._records[name] = NameRecord("", request.value, last_owner)
        elif request.stands_in:
            self._records[name] = replace(existing, owner=call.client, value=request.value)
        else:
            self._records[name] = NameRecord(call.client, request.value)
        return [Reply(call, True), Changed(_make_name_topic(name))]


def _make_name_topic(name: str) -> str:
    """Return the topic that wakes the waiting look-ups of a name when it is registered."""
    return f"name {name}"
