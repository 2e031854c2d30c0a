"""Remember the job's workers, as the events of the membership describe them."""

from __future__ import annotations

from msgspec import field

from runtime.base.messages import Payload
from runtime.control.barrier import LIVE_STATES
from runtime.control.events import MemberChanged


class Roster(Payload):
    """The workers of the job, by name, by role and by process."""

    workers: dict[str, MemberChanged] = field(default_factory=dict)
    """The latest event about each worker."""
    roles: dict[str, list[str]] = field(default_factory=dict)
    """The names of each role's workers."""
    worker_by_peer: dict[str, str] = field(default_factory=dict)
    """The worker of each living process."""
    gone: dict[str, None] = field(default_factory=dict)
    """The workers that will not start again. Without any, nobody has to search for one."""

    def find_ended_process(self, event: MemberChanged) -> str | None:
        """Return the process that has ended according to `event`, if it still counts as living."""
        previous = self.workers.get(event.name)
        if previous is None or previous.peer not in self.worker_by_peer:
            return None
        if previous.peer == event.peer and event.state in LIVE_STATES:
            return None
        return previous.peer

    def record(self, event: MemberChanged) -> bool:
        """Store a worker's new state. Return True if it has a new process."""
        self.gone.pop(event.name, None)
        if event.state == "removed":
            self._remove(event.name)
            return False
        previous = self.workers.get(event.name)
        if previous is None:
            self.roles.setdefault(event.role, []).append(event.name)
        self.workers[event.name] = event
        if event.gone:
            self.gone[event.name] = None
        if event.state not in LIVE_STATES:
            return False
        self.worker_by_peer[event.peer] = event.name
        return previous is None or previous.peer != event.peer

    def find_final_cause(self, name: str) -> str | None:
        """Return why a worker is gone for good, or None if it runs or will run."""
        worker = self.workers.get(name)
        if worker is None:
            return "removed from the job"
        if worker.gone:
            return worker.cause or "ended"
        return None

    def _remove(self, name: str) -> None:
        worker = self.workers.pop(name, None)
        if worker is None:
            return
        self.roles[worker.role].remove(name)
        if not self.roles[worker.role]:
            del self.roles[worker.role]
