"""Names of the job, each owned by one living process: a pure machine.

A queue's owner registers its name here; its clients look it up and wait until it is there. A name is
given back when its owner is lost, and may then be owned by another. What an owner leaves as its last word is still found.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from runtime.control.messages import Operation, asked, flag, operation, text
from runtime.control.state_machine import CallId, Changed, Effect, Later, Message, Reply, Waitless
from runtime.errors import MisuseError


@dataclass(slots=True)
class _Name:
    owner: str
    value: Any


class NameDirectory(Waitless):
    """The machine "directory".

    Operations: register{name, value, last?} -> {} (a second living owner: `MisuseError`; `last`: from now on nobody owns
    it, `value` stays until somebody does),
    lookup{name} -> {"owner", "value"} (waits until the name is there), names{owner?} -> [names] (of all, or of one process).
    """

    questions = ("lookup", "names")

    def __init__(self) -> None:
        self._names: dict[str, _Name] = {}
        self._operations: dict[str, Operation] = {
            "register": self._register,
            "lookup": self._lookup,
            "names": self._list,
        }

    # -- the machine --------------------------------------------------------------------------

    def handle(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        return operation("directory", self._operations, message)(message, call, now)

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        self._names = {name: item for name, item in self._names.items() if item.owner != peer}
        return []

    def dump(self) -> dict[str, Any]:
        return {
            "names": {name: asdict(item) for name, item in self._names.items()},
        }

    def load(self, state: dict[str, Any]) -> None:
        self._names = {name: _Name(**item) for name, item in state["names"].items()}

    # -- operations ---------------------------------------------------------------------------

    def _register(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call, name = asked(message, call), text(message, "name")
        taken = self._names.get(name)
        if taken is not None and taken.owner not in ("", call.client):
            raise MisuseError(f"the name {name!r} is owned by {taken.owner}, which is alive")
        owner = "" if flag(message, "last", False) else call.client
        self._names[name] = _Name(owner, message.get("value"))
        return [Reply(call, {}), Changed(f"name {name}")]

    def _lookup(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        call, name = asked(message, call), text(message, "name")
        if name in self._names:
            return [Reply(call, asdict(self._names[name]))]
        return [Later(f"name {name}", f"waiting for somebody to own the name {name!r}")]

    def _list(self, message: Message, call: CallId | None, now: float) -> list[Effect]:
        owner = text(message, "owner", "")
        found = sorted(name for name, item in self._names.items() if owner in ("", item.owner))
        return [Reply(asked(message, call), found)]
