"""End a queue when its last producer has finished.

After the first producer's `close`, the queue waits for every process that has put, and for the
other workers of their roles, which may be slow to begin. It also waits for a service that has only
opened it, since the job's end would stop that before its first put could fail. One of those has
finished when it has closed, returned or ended for good. One that reads is not waited for.

In many programs only one worker closes, and the others then wait for the queue's reader. So while a
reader waits for items, a worker also counts as finished if it stands still in one of the ways that
`_find_patience` lists. Should it put again after all, the job fails.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, NamedTuple

from runtime.base.messages import decode
from runtime.calls.activity import DESCRIBE_ACTIVITY, Activity
from runtime.calls.context import Context
from runtime.calls.discovery.directory import PeerAddress, get_actor_name, get_role_name
from runtime.control.membership.messages import ActorStatus, GetMembershipStatus, GetRoleStates
from runtime.control.public import get_client
from runtime.control.queues import CloseKind
from runtime.diagnosis.role_state import RoleState
from runtime.errors import PeerLostError, RuntimeFault, join_names
from runtime.queues.owner import QueueOwner
from runtime.queues.record import OwnersRecord

_FIRST_POLL_INTERVAL_S = 0.02
_MAX_POLL_INTERVAL_S = 0.5
_ACTIVITY_TIMEOUT_S = 1.0
_STANDSTILL_S = 0.5
"""How long a worker must stay in one wait to count as finished."""
_UNOPENED_S = 3.0
"""How long a rank of a gang may lag behind the closing one in creating its `DataQueue`."""

NOT_JOINED = Activity("unopened", "", (0, 0))
"""The activity of a worker that has not used the runtime yet."""


class _UnchangedActivity(NamedTuple):
    """An activity, and the time since which it has not changed."""

    activity: Activity
    since: float


class QueueClosing:
    """Decides when the closes of a queue end it. Use it on the loop."""

    def __init__(self, context: Context, owner: QueueOwner, record: OwnersRecord) -> None:
        self._context = context
        self._owner = owner
        self._record = record
        self._own_peer = context.endpoint.peer
        self.producers: dict[str, None] = {}
        """The processes that have ever put, as an ordered set."""
        self.readers: dict[str, None] = {}
        """The processes that have ever asked for items, as an ordered set."""
        self.observers: set[str] = set()
        """The processes that have looked at the statistics, perhaps to see the queue's end."""
        self._further_roles: set[str] | None = None
        """The roles that were found to put, or to be about to. It is None before the first search.
        """
        self.unfinished: set[str] = set()
        """The workers that the queue waits for, after some producer has closed it."""
        self.finished_producers: list[str] | None = None
        """The workers that had closed the queue, if it has ended with its producers."""
        self.has_owner_returned = False
        self._standstills: dict[str, _UnchangedActivity] = {}
        self._watcher: asyncio.Task[None] | None = None
        self._next_check: asyncio.Future[None] | None = None
        self._is_check_due = asyncio.Event()

    def close(self, peer: str, kind: CloseKind) -> asyncio.Future[Any]:
        """Take the close of a process. Return a shared future that is done when it has counted."""
        if not self._owner.closed:
            self._record.closes[peer] = kind
        self.apply_closes()
        written = self._record.write()
        if self._owner.closed:
            return written
        if self._next_check is None:
            self._next_check = asyncio.Future()
        self._is_check_due.set()
        return asyncio.gather(written, self._next_check)

    def apply_closes(self) -> None:
        """End the queue if a close holds for all, and otherwise begin to wait for its producers."""
        for peer, kind in self._record.closes.items():
            if kind in ("for all", "for all producers"):
                why = f"{get_actor_name(peer)} has called close()"
                self._end_queue(why, [peer], by_producers=kind == "for all producers")
        if self._record.closes and not self._owner.closed and self._watcher is None:
            name = f"producers of {self._owner.name}"
            self._watcher = self._context.endpoint.spawn(self._watch_producers(), name)

    def add_reader(self, peer: str) -> None:
        """Note a process that has asked for items, and wait for its puts no longer."""
        self.readers[peer] = None
        reader = get_actor_name(peer)
        if self.unfinished == {reader}:
            self._end_with_last_producer()

    def has_remaining_readers(self) -> bool:
        """Return whether a role reads the queue that has not closed it, and so wants the rest."""
        closes = self._record.closes
        closing_roles = {get_role_name(peer) for peer in closes if closes[peer] == "for all"}
        readers = self.readers.keys() - ({self._own_peer} if self.has_owner_returned else set())
        return not closing_roles.issuperset(map(get_role_name, readers))

    async def wait_for_producers(self) -> None:
        """Wait until the queue has ended, if some producer has closed it."""
        if self._watcher is not None:
            await asyncio.wait([self._watcher])

    # -- the end ----------------------------------------------------------------------------------

    def _end_with_last_producer(self) -> None:
        closers = list(self._record.closes)
        names = join_names(list(dict.fromkeys(map(get_actor_name, closers))))
        verb = "has" if len(closers) == 1 else "have"
        why = f"{names} {verb} called close()"
        if set(self._record.closes.values()) == {"by return"}:
            why = "the program that owned it has returned"
        self._end_queue(why, closers, by_producers=self._has_producing_role_closed())

    def _has_producing_role_closed(self) -> bool:
        """Return whether a worker has called `close` whose role has put items."""
        closers = [peer for peer, kind in self._record.closes.items() if kind != "by return"]
        return not self._list_producing_roles().isdisjoint(map(get_role_name, closers))

    def _end_queue(self, why: str, closers: list[str], *, by_producers: bool) -> None:
        if self._owner.closed:
            return
        if by_producers:
            self.finished_producers = [get_actor_name(peer) for peer in self._record.closes]
        self.unfinished = set()
        self._is_check_due.set()
        self._owner.close(why, [*closers, self._own_peer], shuts_out=by_producers)

    # -- waiting for the producers ----------------------------------------------------------------

    async def _watch_producers(self) -> None:
        """Look at the producers again and again, until the queue has ended."""
        interval_s = _FIRST_POLL_INTERVAL_S
        try:
            while not self._owner.closed:
                self._is_check_due.clear()
                checked = self._next_check or asyncio.Future()
                self._next_check = None
                try:
                    with suppress(PeerLostError):  # The job is electing another master.
                        await self._check_producers()
                finally:
                    checked.set_result(None)
                with suppress(TimeoutError):
                    async with asyncio.timeout(interval_s):
                        await self._is_check_due.wait()
                interval_s = min(2 * interval_s, _MAX_POLL_INTERVAL_S)
        except RuntimeFault:
            pass  # The job has ended, or has given this process up.
        finally:
            if self._next_check is not None:
                self._next_check.set_result(None)
                self._next_check = None

    async def _check_producers(self) -> None:
        """Find out who has not finished, and end the queue if nobody is left."""
        client = get_client(self._context)
        status = await client.ask(GetMembershipStatus())
        role_states = (await client.ask(GetRoleStates())).roles
        producer_count = len(self.producers)
        is_first_check = self._further_roles is None
        if is_first_check:
            await self._search_further_roles(status.members, role_states)
        awaited_roles = self._list_awaited_roles()
        members = [
            member
            for member in status.members
            if member.role in awaited_roles
            and member.name not in status.missing
            and self._may_still_put(member, role_states.get(member.role, RoleState()))
        ]
        activities = await asyncio.gather(*map(self._fetch_activity, members))

        working = set[str]()
        standing = set[str]()
        for member, activity in zip(members, activities, strict=True):
            role = role_states.get(member.role, RoleState())
            if activity is not None and activity.use == "returned":
                continue
            is_standing = self._stands_still(member.peer, activity, role)
            (standing if is_standing else working).add(member.name)
        # The status leaves out programs that have attached, so look for those among the producers.
        for peer in self.producers:
            role_name = get_role_name(peer)
            is_attached = role_name in awaited_roles and role_name not in role_states
            if is_attached and not self._has_closed_or_reads(peer) and not self._is_dead(peer):
                working.add(get_actor_name(peer))

        if self._owner.closed:
            return
        self.unfinished = (working | standing) - set(map(get_actor_name, self.readers))
        is_held_up = self._owner.is_starving and self.unfinished.isdisjoint(working)
        if self.unfinished and not is_held_up:
            return
        # Search once more before ending the queue, since a role may have opened it meanwhile.
        if not is_first_check and await self._search_further_roles(status.members, role_states):
            return
        # Leave the end to the next check if a new producer has come during this one.
        if len(self.producers) == producer_count:
            self._end_with_last_producer()

    async def _search_further_roles(
        self, members: list[ActorStatus], role_states: dict[str, RoleState]
    ) -> bool:
        """Ask the other roles whether they use the queue. Return whether one has to be awaited.

        A role may have put only at an earlier owner, or may have only opened the queue.
        """
        if self._further_roles is None:
            self._further_roles = set()
        if not self._has_producing_role_closed():
            return False
        known_roles = self._list_producing_roles() | set(map(get_role_name, self._record.closes))
        others = [member for member in members if member.role not in known_roles]
        activities = await asyncio.gather(*map(self._fetch_activity, others))

        reading_roles = set(map(get_role_name, [*self.readers, *self.observers, self._own_peer]))
        found = set()
        for member, activity in zip(others, activities, strict=True):
            use = None if activity is None else activity.use
            role = role_states.get(member.role, RoleState())
            may_begin = not role.is_driver and member.role not in reading_roles
            if use == "has put" or (use == "opened" and may_begin):
                found.add(member.role)
        self._further_roles |= found
        return bool(found)

    def _list_producing_roles(self) -> set[str]:
        closers = [peer for peer, kind in self._record.closes.items() if kind != "without puts"]
        return set(map(get_role_name, [*self.producers, *closers])) | (self._further_roles or set())

    def _list_awaited_roles(self) -> set[str]:
        closes = self._record.closes
        closing_roles = set(map(get_role_name, closes))
        # A role that closes the queue without having put anything controls it, and does not wait
        # for producers that may be endless.
        if not self._has_producing_role_closed():
            return closing_roles
        finished_roles = {get_role_name(peer) for peer in closes if closes[peer] == "for its role"}
        return (closing_roles | self._list_producing_roles()) - finished_roles

    def _may_still_put(self, member: ActorStatus, role: RoleState) -> bool:
        """Return whether a worker may put more, as far as the master and the owner can tell."""
        if member.name in map(get_actor_name, self.readers):
            return False
        if member.start_pending or member.state == "expected":
            return True
        if self._has_closed_or_reads(member.peer) or member.state in ("exited", "failed"):
            return False
        if member.state == "restarting":
            return True  # Its process has ended, and its exit code is still to come.
        is_observer = member.peer in self.observers and member.peer not in self.producers
        if is_observer and member.peer == self._own_peer:
            return False
        return member.name not in role.returned

    def _has_closed_or_reads(self, peer: str) -> bool:
        return peer in self._record.closes or peer in self.readers

    def _is_dead(self, peer: str) -> bool:
        return self._context.endpoint.caller.is_dead(peer)

    async def _fetch_activity(self, member: ActorStatus) -> Activity | None:
        return await fetch_activity(self._context, member, self._owner.name)

    def _stands_still(self, peer: str, activity: Activity | None, role: RoleState) -> bool:
        """Return whether a worker has shown for long enough that it is not going to put."""
        now = self._context.loop.time()
        patience_s = None if activity is None else _find_patience(activity, role)
        if activity is None or patience_s is None:
            self._standstills.pop(peer, None)
            return False
        earlier = self._standstills.get(peer)
        # Begin the count anew at any change, except for a rank that has not opened the queue. That
        # one counts as finished whatever else it does meanwhile.
        has_stayed_away = patience_s == _UNOPENED_S
        if earlier is None or (earlier.activity != activity and not has_stayed_away):
            earlier = self._standstills[peer] = _UnchangedActivity(activity, now)
        return now - earlier.since >= patience_s


def _find_patience(activity: Activity, role: RoleState) -> float | None:
    """Return after how long a worker with this activity counts as finished, or None for never."""
    if activity.waits_for in ("barrier", "calls"):
        return _STANDSTILL_S
    if activity.use != "has put" and activity.waits_for in ("queue get", "key"):
        return _STANDSTILL_S
    # The ranks of a gang run one program. If they have not even opened the queue, only some are
    # meant to put, and the others may wait in a collective, which the runtime does not see. The
    # job waits for a driver, so one that does put later is sure to fail it.
    if activity.use == "unopened" and role.is_elastic and role.is_driver:
        return _UNOPENED_S
    return None


async def fetch_activity(context: Context, member: ActorStatus, queue: str) -> Activity | None:
    """Ask a worker what it is doing. Return None if it does not answer, or has no process."""
    if member.state == "starting":
        return NOT_JOINED
    if member.state != "running" or not member.address:
        return None
    address = PeerAddress(member.peer, member.address)
    try:
        call = context.endpoint.call(
            address, DESCRIBE_ACTIVITY, (queue,), timeout=_ACTIVITY_TIMEOUT_S
        )
        return decode(await call, Activity)
    except RuntimeFault:
        return None
