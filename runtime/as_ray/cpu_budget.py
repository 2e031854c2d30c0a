"""Bound how many tasks of one calling process run at once, by the CPUs that they ask for."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque

from runtime.plan.devices import SHARE_TOLERANCE


class CpuClaim:
    """The CPUs of one task."""

    def __init__(self, cpus: float) -> None:
        self.cpus = cpus
        self.granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.is_counted = False


class CpuBudget:
    """Grants claims while CPUs are free. One that is larger than the total is granted alone.

    Claims of one size are granted in their order, and a small one may pass a larger one.
    """

    def __init__(self, total_cpus: float) -> None:
        self._total_cpus = total_cpus
        self.busy_cpus = 0.0
        self._waiting_by_size: defaultdict[float, deque[CpuClaim]] = defaultdict(deque)

    @property
    def has_waiting_claims(self) -> bool:
        """Return whether a claim waits for CPUs."""
        return any(self._waiting_by_size.values())

    def claim(self, cpus: float) -> CpuClaim:
        """Ask for CPUs. Await `granted` of the claim, and `release` it whatever happens."""
        claim = CpuClaim(cpus)
        self._waiting_by_size[cpus].append(claim)
        self._grant_claims()
        return claim

    def release(self, claim: CpuClaim) -> None:
        """Withdraw a claim, or free its CPUs."""
        claim.granted.cancel()
        self.set_counted(claim, False)

    def set_counted(self, claim: CpuClaim, is_counted: bool) -> None:
        """Free the CPUs of a granted claim for a while, or take them back even if none is free."""
        self._count(claim, is_counted)
        self._grant_claims()

    def _count(self, claim: CpuClaim, is_counted: bool) -> None:
        if claim.is_counted != is_counted:
            claim.is_counted = is_counted
            change = claim.cpus if is_counted else -claim.cpus
            # Rounding keeps sums of fractions from drifting.
            self.busy_cpus = round(self.busy_cpus + change, 12)

    def _grant_claims(self) -> None:
        for cpus, claims in self._waiting_by_size.items():
            while claims and (claims[0].granted.cancelled() or self._has_room_for(cpus)):
                claim = claims.popleft()
                if not claim.granted.cancelled():
                    self._count(claim, True)
                    claim.granted.set_result(None)

    def _has_room_for(self, cpus: float) -> bool:
        if cpus == 0 or self.busy_cpus < SHARE_TOLERANCE:
            return True
        return self.busy_cpus + cpus <= self._total_cpus + SHARE_TOLERANCE
