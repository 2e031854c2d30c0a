"""Record which process of a role has warned about which wait. See `wait_warnings.py`."""

from __future__ import annotations

from typing import Any

from runtime.base.messages import AnswerT
from runtime.control.state_machine import CallId, ControlRequest, Effect, Reply, StateMachine


class _WarningRequest(ControlRequest[AnswerT]):
    """A request about the warning that the ranks of `role` would give about `subject`."""

    state_machine = "warning_claims"

    role: str
    subject: str


class ClaimWarning(_WarningRequest[bool], tag="claim"):
    """Asks for the right to warn. The answer is False if another process has it."""


class ReleaseWarning(_WarningRequest[None], tag="release"):
    """Gives up the right to warn, because the sender's wait has ended."""


class WarningClaims(StateMachine):
    """The state machine that grants each warning to one process at a time."""

    accepts = ClaimWarning | ReleaseWarning

    def __init__(self) -> None:
        self._holders: dict[tuple[str, str], str] = {}
        """The process that has warned, by role and subject."""

    def handle(
        self, request: ClaimWarning | ReleaseWarning, call: CallId, now: float
    ) -> list[Effect]:
        """Grant, refuse or release a claim."""
        key = (request.role, request.subject)
        if isinstance(request, ClaimWarning):
            holder = self._holders.setdefault(key, call.client)
            return [Reply(call, holder == call.client)]
        if self._holders.get(key) == call.client:
            del self._holders[key]
        return [Reply(call, None)]

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """Release the claims of a lost process."""
        self._holders = {key: holder for key, holder in self._holders.items() if holder != peer}
        return []

    def dump(self) -> dict[str, Any]:
        """Return all claims as plain data."""
        return {"claims": [[*key, holder] for key, holder in self._holders.items()]}

    def load(self, state: dict[str, Any]) -> None:
        """Replace all claims by those that `dump` has returned."""
        self._holders = {(role, subject): holder for role, subject, holder in state["claims"]}
