"""Grant each named lock to one caller at a time, in the order in which they asked.

A caller may also ask for a share of a lock. Several then hold it, as long as their shares fit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from runtime.base.messages import AnswerT, Payload, decode, encode
from runtime.base.wait_records import OpenWait
from runtime.calls.discovery.directory import get_actor_name
from runtime.control.state_machine import (
    CallId,
    ControlRequest,
    Effect,
    Reply,
    StateMachine,
    WaitReason,
)

_MAX_TAKEN_SHARE = 1.0 + 1e-9
"""Shares that make up a whole lock may have a sum just above 1."""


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


class AcquireShare(_LockRequest[int], tag="acquire share"):
    """Waits for a share of a lock, between 0 and 1. A small share may pass a larger one."""

    share: float
    is_forced: bool = False
    """If true, the share is granted at once, even if it does not fit."""


class ReleaseLock(_LockRequest[None], tag="release"):
    """Ends a claim, whether it holds the lock or still waits. An unknown claim is ignored."""


LockRequest = AcquireLock | AcquireShare | ReleaseLock


class _LockClaim(Payload):
    """One caller that holds a lock or waits for it."""

    call: CallId
    token: str
    share: float = 1.0
    is_exclusive: bool = True
    """False for an `AcquireShare`, whose caller may well hold other shares of the lock."""
    is_granted: bool = False


class Locks(StateMachine):
    """The state machine behind `runtime.lock`."""

    accepts = LockRequest

    def __init__(self) -> None:
        self._claims_by_lock: dict[str, list[_LockClaim]] = {}
        """The claims on each lock, in order."""
        self._grant_count = 0
        self._lock_by_call: dict[CallId, str] = {}
        """The lock of each exclusive claim, so that a look at all waiters needs no search."""

    def handle(self, request: LockRequest, call: CallId, now: float) -> list[Effect]:
        """Acquire or release a lock."""
        if not isinstance(request, ReleaseLock):
            claims = self._claims_by_lock.setdefault(request.name, [])
            claim = _LockClaim(call, request.claim)
            claims.append(claim)
            if isinstance(request, AcquireShare):
                claim.share = request.share
                claim.is_exclusive = False
                if request.is_forced:
                    return [self._grant_claim(claim)]
            else:
                self._lock_by_call[call] = request.name
            return self._grant_what_fits(claims)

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
        name = self._lock_by_call.get(call)
        if name is None:
            return None
        holder = get_actor_name(self._claims_by_lock[name][0].call.client)
        awaited = AcquireLock(name, claim="").describe_wait(on=(holder,))
        return WaitReason(f"lock {name!r} is held by {holder}", awaited)

    def dump(self) -> dict[str, Any]:
        """Return all claims as plain data."""
        return {"grant_count": self._grant_count, "claims": encode(self._claims_by_lock)}

    def load(self, state: dict[str, Any]) -> None:
        """Replace all claims by those that `dump` has returned."""
        self._grant_count = state["grant_count"]
        self._claims_by_lock = decode(state["claims"], dict[str, list[_LockClaim]])
        self._lock_by_call = {}
        for name, claims in self._claims_by_lock.items():
            self._lock_by_call |= {claim.call: name for claim in claims if claim.is_exclusive}

    def _remove_claims_on_all_locks(self, matches: Callable[[_LockClaim], bool]) -> list[Effect]:
        effects: list[Effect] = []
        for name in list(self._claims_by_lock):
            effects += self._remove_claims(name, matches)
        return effects

    def _remove_claims(self, name: str, matches: Callable[[_LockClaim], bool]) -> list[Effect]:
        """Remove the matching claims on a lock, and grant what they held to the next."""
        claims = self._claims_by_lock.pop(name, [])
        remaining = []
        for claim in claims:
            if matches(claim):
                self._lock_by_call.pop(claim.call, None)
            else:
                remaining.append(claim)
        if not remaining:
            return []
        self._claims_by_lock[name] = remaining
        if len(remaining) == len(claims):
            return []
        return self._grant_what_fits(remaining)

    def _grant_what_fits(self, claims: list[_LockClaim]) -> list[Effect]:
        effects: list[Effect] = []
        taken_share = sum(claim.share for claim in claims if claim.is_granted)
        for claim in claims:
            if not claim.is_granted and taken_share + claim.share <= _MAX_TAKEN_SHARE:
                taken_share += claim.share
                effects.append(self._grant_claim(claim))
        return effects

    def _grant_claim(self, claim: _LockClaim) -> Effect:
        claim.is_granted = True
        self._grant_count += 1
        return Reply(claim.call, self._grant_count)
