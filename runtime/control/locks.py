"""Grant each named lock to one caller at a time, in the order in which they asked.

A caller may also ask for a share of a lock. Several then hold it, as long as their shares fit.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

from runtime.base.messages import Payload, decode, encode
from runtime.base.wait_records import OpenWait
from runtime.calls.discovery.directory import get_actor_name
from runtime.calls.multimap import MultiMap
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


class _LockRequest[AnswerT](ControlRequest[AnswerT]):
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
    name: str
    token: str
    share: float = 1.0
    is_exclusive: bool = True
    """False for an `AcquireShare`, whose caller may well hold other shares of the lock."""
    is_granted: bool = False


class _Lock:
    """The claims on one lock, in the order of their arrival."""

    def __init__(self) -> None:
        self.holders: dict[CallId, _LockClaim] = {}
        self.waiters: OrderedDict[CallId, _LockClaim] = OrderedDict()

    def add(self, claim: _LockClaim) -> None:
        claims = self.holders if claim.is_granted else self.waiters
        claims[claim.call] = claim

    def remove(self, claim: _LockClaim) -> None:
        claims = self.holders if claim.is_granted else self.waiters
        del claims[claim.call]

    def select_fitting(self, waiters: Iterable[_LockClaim]) -> list[_LockClaim]:
        """Return those of `waiters` that fit beside the holders. The earlier ones come first."""
        # Use `fsum`, whose result does not depend on the order of the holders. With `sum`, replicas
        # could round differently and disagree.
        taken_share = math.fsum(claim.share for claim in self.holders.values())
        fitting = []
        for claim in waiters:
            if taken_share + claim.share <= _MAX_TAKEN_SHARE:
                taken_share += claim.share
                fitting.append(claim)
                if claim.is_exclusive:
                    # Stop searching. Thousands of claims may wait, and none fits beside an
                    # exclusive one.
                    break
        return fitting


class Locks(StateMachine):
    """The state machine behind `runtime.lock`."""

    accepts = LockRequest

    def __init__(self) -> None:
        self._claims: dict[CallId, _LockClaim] = {}
        self._locks: dict[str, _Lock] = {}
        self._calls_by_client: MultiMap[str, CallId] = MultiMap()
        self._calls_by_token: MultiMap[tuple[str, str, str], CallId] = MultiMap()
        """The calls that a release ends, by lock, client and token. A client may ask twice."""
        self._grant_count = 0

    def handle(self, request: LockRequest, call: CallId, now: float) -> list[Effect]:
        """Acquire or release a lock."""
        if isinstance(request, ReleaseLock):
            released = self._calls_by_token.list_values((request.name, call.client, request.claim))
            return [*self._remove_claims(released), Reply(call, None)]

        claim = _LockClaim(call, request.name, request.claim)
        is_forced = False
        if isinstance(request, AcquireShare):
            claim.share = request.share
            claim.is_exclusive = False
            is_forced = request.is_forced
        self._add_claim(claim)
        if is_forced or self._locks[claim.name].select_fitting([claim]):
            return [self._grant_claim(claim)]
        return []

    def cancel(self, call: CallId, now: float) -> list[Effect]:
        """End the claim of a caller that has given up."""
        return self._remove_claims([call]) if call in self._claims else []

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """End all claims of a lost process."""
        return self._remove_claims(self._calls_by_client.list_values(peer))

    def explain_wait(self, call: CallId) -> WaitReason | None:
        """Name the holder of the lock that a caller waits for."""
        claim = self._claims.get(call)
        if claim is None or not claim.is_exclusive:
            return None
        holding_call = min(self._locks[claim.name].holders)
        holder = get_actor_name(holding_call.client)
        awaited = AcquireLock(claim.name, claim="").describe_wait(on=(holder,))
        return WaitReason(f"lock {claim.name!r} is held by {holder}", awaited)

    def dump(self) -> dict[str, Any]:
        """Return all claims as plain data."""
        return {"grant_count": self._grant_count, "claims": encode(list(self._claims.values()))}

    def load(self, state: dict[str, Any]) -> None:
        """Replace all claims by those that `dump` has returned."""
        self._grant_count = state["grant_count"]
        self._claims = {}
        self._locks = {}
        self._calls_by_client.clear()
        self._calls_by_token.clear()
        for claim in decode(state["claims"], list[_LockClaim]):
            self._add_claim(claim)

    def _add_claim(self, claim: _LockClaim) -> None:
        self._claims[claim.call] = claim
        self._locks.setdefault(claim.name, _Lock()).add(claim)
        self._calls_by_client.add(claim.call.client, claim.call)
        self._calls_by_token.add((claim.name, claim.call.client, claim.token), claim.call)

    def _remove_claims(self, calls: list[CallId]) -> list[Effect]:
        """Remove the claims of `calls`, and grant what they held to the next."""
        freed_locks: dict[str, _Lock] = {}
        for call in calls:
            claim = self._claims.pop(call)
            self._calls_by_client.discard(call.client, call)
            self._calls_by_token.discard((claim.name, call.client, claim.token), call)
            lock = self._locks[claim.name]
            lock.remove(claim)
            if claim.is_granted:
                freed_locks[claim.name] = lock
            if not lock.holders and not lock.waiters:
                del self._locks[claim.name]

        effects: list[Effect] = []
        for lock in freed_locks.values():
            effects += map(self._grant_claim, lock.select_fitting(lock.waiters.values()))
        return effects

    def _grant_claim(self, claim: _LockClaim) -> Effect:
        lock = self._locks[claim.name]
        lock.holders[claim.call] = lock.waiters.pop(claim.call)
        claim.is_granted = True
        self._grant_count += 1
        return Reply(claim.call, self._grant_count)
