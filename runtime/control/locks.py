"""Grant each named lock to one caller at a time, in the order in which they asked."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from runtime.base.messages import AnswerT, decode, encode
from runtime.base.wait_records import OpenWait
from runtime.calls.directory import get_actor_name
from runtime.control.state_machine import (
    CallId,
    ControlRequest,
    Effect,
    Reply,
    StateMachine,
    WaitReason,
)


class _LockRequest(ControlRequest[AnswerT]):
    """A request about one claim on the lock `name`."""

    state_machine = "locks"

    name: str
    claim: str
    """A random token that pairs a release with its acquisition."""


class AcquireLock(_LockRequest[int], tag="acquire"):
    """Waits for a lock. The answer is a fencing number, which rises with each holder."""

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for the lock, as one `on` its holder."""
        return OpenWait("lock", f"lock {self.name!r}", on)


class ReleaseLock(_LockRequest[None], tag="release"):
    """Ends a claim, whether it holds the lock or still waits. An unknown claim is ignored."""


LockRequest = AcquireLock | ReleaseLock


class _LockClaim(NamedTuple):
    """One caller that holds a lock or waits for it."""

    call: CallId
    token: str


class Locks(StateMachine):
    """The state machine behind `runtime.lock`."""

    accepts = LockRequest

    def __init__(self) -> None:
        self._claims_by_lock: dict[str, list[_LockClaim]] = {}
        """The claims on each lock, in order. The first one holds it."""
        self._grant_count = 0

    def handle(self, request: LockRequest, call: CallId, now: float) -> list[Effect]:
        """Acquire or release a lock."""
        if isinstance(request, AcquireLock):
            claims = self._claims_by_lock.setdefault(request.name, [])
            claims.append(_LockClaim(call, request.claim))
            return self._grant_lock(call) if len(claims) == 1 else []

        def is_released(claim: _LockClaim) -> bool:
            return claim.call.client == call.client and claim.token == request.claim

        return [*self._remove_claims(request.name, is_released), Reply(call, None)]

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        """End the claim of a caller that has given up."""
        return self._remove_claims_on_all_locks(lambda claim: claim.call == call)

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """End all claims of a lost process."""
        return self._remove_claims_on_all_locks(lambda claim: claim.call.client == peer)

    def explain_wait(self, call: CallId) -> WaitReason | None:
        """Name the holder of the lock that a caller waits for."""
        for name, claims in self._claims_by_lock.items():
            for claim in claims:
                if claim.call == call:
                    holder = get_actor_name(claims[0].call.client)
                    awaited = AcquireLock(name, claim.token).describe_wait(on=(holder,))
                    return WaitReason(f"lock {name!r} is held by {holder}", awaited)
        return None

    def dump(self) -> dict[str, Any]:
        """Return all claims as plain data."""
        return {"grant_count": self._grant_count, "claims": encode(self._claims_by_lock)}

    def load(self, state: dict[str, Any]) -> None:
        """Replace all claims by those that `dump` has returned."""
        self._grant_count = state["grant_count"]
        self._claims_by_lock = decode(state["claims"], dict[str, list[_LockClaim]])

    def _remove_claims_on_all_locks(self, matches: Callable[[_LockClaim], bool]) -> list[Effect]:
        effects: list[Effect] = []
        for name in list(self._claims_by_lock):
            effects += self._remove_claims(name, matches)
        return effects

    def _remove_claims(self, name: str, matches: Callable[[_LockClaim], bool]) -> list[Effect]:
        """Remove the matching claims on a lock. If one held it, grant it to the next."""
        claims = self._claims_by_lock.pop(name, [])
        remaining = [claim for claim in claims if not matches(claim)]
        if not remaining:
            return []
        self._claims_by_lock[name] = remaining
        if remaining[0] == claims[0]:
            return []
        return self._grant_lock(remaining[0].call)

    def _grant_lock(self, call: CallId) -> list[Effect]:
        self._grant_count += 1
        return [Reply(call, self._grant_count)]
