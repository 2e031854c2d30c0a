"""Choose the step that is written from memory when the ranks of a role have ended.

    ReportHolding    once for each process, so that the loss of its host can be reported
    OfferHeldSteps   the whole copies of a rank that has ended, before its exit is reported
    GetHeldChoice    which of them to write. From there on it is an ordinary save

Offers are gathered only until a rank of the role starts again. So all that are chosen from come
from processes that have run together. Since a rank is started only after its exit is reported, a
gathering is complete or given up before any successor can ask whether it has to wait.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec import field

from runtime.base.messages import Payload
from runtime.control.commits.events import HeldStepsLost
from runtime.control.commits.messages import HeldStep, OfferHeldSteps, ReportHolding
from runtime.errors import join_names


class HeldChoice(NamedTuple):
    """The newest step that all ranks hold, and the tokens under which some have had it written."""

    generation: int
    step: int
    tokens: set[str]


class Gathering(Payload):
    """The offers that the ended ranks of one role have made for one path."""

    path: str
    role: str
    world: int
    agents: dict[int, str] = field(default_factory=dict)
    offers: dict[int, list[HeldStep]] = field(default_factory=dict)
    earlier_saves: list[str] = field(default_factory=list)
    """The saves and gatherings that were open at the last offer. They end first."""

    @property
    def is_complete(self) -> bool:
        """Return whether every rank has made its offer."""
        return len(self.offers) == self.world

    def list_steps(self) -> list[int]:
        """Return the steps that any rank has offered."""
        return [held.step for offer in self.offers.values() for held in offer]

    def choose(self) -> HeldChoice | None:
        """Return the step that was saved last among those that all ranks hold, if there is one."""
        places_by_rank = [{held.place for held in offer} for offer in self.offers.values()]
        common_places = set.intersection(*places_by_rank)
        if not common_places:
            return None
        newest = max(common_places)
        tokens: set[str] = set()
        for offer in self.offers.values():
            tokens.update(held.token for held in offer if held.place == newest)
        return HeldChoice(*newest, tokens)


class HeldSteps(Payload):
    """All that the master knows of the steps that agents hold."""

    holders: dict[str, dict[str, str]] = field(default_factory=dict)
    """By role, the processes that hold steps and have made no offer yet, each with its agent."""
    losses: dict[str, str] = field(default_factory=dict)
    """By role, the loss of a host with held steps that the user has not been told of yet."""
    mismatches: dict[str, list[HeldStepsLost]] = field(default_factory=dict)
    """By role, the losses for want of a common step. They are announced when the role starts again
    or the job ends, since only then is it known whether they are final.
    """
    warned_roles: list[str] = field(default_factory=list)
    """The roles of which a rank has had to stop holding steps."""
    gatherings: dict[str, Gathering] = field(default_factory=dict)
    """Each is keyed by the token of its first offer, which the save then gets."""

    def record_holding(self, report: ReportHolding, agent: str) -> bool:
        """Note that a process holds steps, or has stopped. Return whether it is to warn of that."""
        if report.is_holding:
            self.holders.setdefault(report.role, {})[report.peer] = agent
            return False
        self._forget_holder(report.role, report.peer)
        if report.role in self.warned_roles:
            return False
        self.warned_roles.append(report.role)
        return True

    def record_offer(self, offer: OfferHeldSteps, agent: str) -> str:
        """Add an offer to the gathering that lacks it, or to a new one. Return that one's token."""
        self._forget_holder(offer.role, offer.peer)
        subject = (offer.path, offer.role, offer.world)
        token = offer.token
        for other_token, other in self.gatherings.items():
            if (other.path, other.role, other.world) == subject and not other.is_complete:
                token = other_token
        gathering = self.gatherings.setdefault(token, Gathering(*subject))
        gathering.agents[offer.rank] = agent
        gathering.offers[offer.rank] = offer.steps
        return token

    def record_loss(self, agent: str, cause: str) -> list[str]:
        """Forget what a lost agent held. Return the complete gatherings that have lost a part."""
        reason = f"a host that held a part is lost ({cause})"
        for role, agents_by_peer in list(self.holders.items()):
            for peer in [peer for peer, other in agents_by_peer.items() if other == agent]:
                self._forget_holder(role, peer)
                self.losses[role] = reason

        broken = []
        for token, gathering in self.gatherings.items():
            lost_ranks = [rank for rank, other in gathering.agents.items() if other == agent]
            if lost_ranks and gathering.is_complete:
                broken.append(token)
            for rank in lost_ranks:
                del gathering.agents[rank]
                del gathering.offers[rank]
                self.losses[gathering.role] = reason
        return broken

    def give_up(self, role: str) -> tuple[list[str], list[HeldStepsLost]]:
        """Drop a role's gatherings that lack an offer. Return their tokens, and what is lost."""
        tokens = []
        losses = []
        lost_steps = []
        for token, gathering in list(self.gatherings.items()):
            if gathering.role != role or gathering.is_complete:
                continue
            del self.gatherings[token]
            tokens.append(token)
            steps = gathering.list_steps()
            if not steps:
                # The ranks have discarded their in-memory checkpoints, so nothing is lost.
                continue
            lost_steps += steps
            missing = [str(rank) for rank in range(gathering.world) if rank not in gathering.offers]
            reason = f"rank {join_names(missing, 8)} has not ended, or had none"
            losses.append(HeldStepsLost(role, gathering.path, reason, max(steps)))
        if role in self.losses:
            # The offers are missing because a host was lost, so report that reason instead.
            highest_step = max(lost_steps, default=None)
            losses = [HeldStepsLost(role, "", self.losses.pop(role), highest_step)]
        return tokens, losses + self.mismatches.pop(role, [])

    def list_roles(self) -> list[str]:
        """Return the roles for which `give_up` may have something to do."""
        gathering_roles = [gathering.role for gathering in self.gatherings.values()]
        return sorted({*self.losses, *self.mismatches, *gathering_roles})

    def _forget_holder(self, role: str, peer: str) -> None:
        agents_by_peer = self.holders.get(role, {})
        agents_by_peer.pop(peer, None)
        if not agents_by_peer:
            self.holders.pop(role, None)
