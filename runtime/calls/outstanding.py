"""Find out which of this process's calls and casts are outstanding, and wait for them at an end.

`base/user_program/ending.py` has the rule. This module says what counts under it:

- A call is owed, unless a daemon thread waits for it, or the program has seen it time out.
- A cast is such a call until it begins. It is then waited for but not owed, since it may be a loop.
- The calls of Ray's API are not waited for, and those that `rollouts` has made ahead are cancelled.
- A service is stopped while its program runs, so it owes less (`ServiceWork`). `service_work.py`
  says what it has to finish before that stop, and in its clean-up.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Collection, Coroutine, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from runtime.base import waits
from runtime.base.user_program import ending
from runtime.base.user_program.ending import Outstanding
from runtime.calls import unread
from runtime.calls.discovery.directory import get_role_name
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future, abandoned_futures, name_method
from runtime.calls.handlers.incoming import CLOSED, QUEUED, IncomingCall
from runtime.calls.last_answers import wait_for_last_answers
from runtime.calls.loops import peer_loop
from runtime.calls.method import is_internal
from runtime.calls.outgoing import OutgoingCall
from runtime.calls.serving.callee import BACKLOG_METHOD
from runtime.errors import Closed, PeerLostError, RuntimeFault
from runtime.job import parse_actor_name
from runtime.wire import codec, messages

_FIRST_PROBE_INTERVAL_S = 0.002
_MAX_PROBE_INTERVAL_S = 0.25

_CALL_REMEDY = "wait for the result of a call that takes long, and cancel one that never ends"
_CAST_REMEDY = "start what takes long or never ends with call(), and wait for it or cancel it"


class _CallKind(NamedTuple):
    """What the calls have in common that a message names together."""

    what: str
    remedy: str
    is_owed: bool = True
    patience: float = 1.0


class OpenWork:
    """The calls and casts of one endpoint, during one wait for them. Use it on the peer loop."""

    def __init__(self, endpoint: Endpoint, roles: Collection[str] | None = None) -> None:
        """Follow the work for `roles`, or else all work and the casts that have arrived here."""
        self._endpoint = endpoint
        self._roles = roles
        self._first_calls: list[OutgoingCall] | None = None
        """The calls that were open when the wait began."""
        self._arrived_casts: list[IncomingCall] = []
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._queue_positions: dict[str, int] = {}
        """For each callee, how many calls it has last reported as queued before ours."""

    async def list_outstanding(self) -> list[Outstanding]:
        """Return what is not done yet."""
        # Wait for the mailbox first, since calls that other threads have just made may be in it.
        await self._endpoint.mailbox.wait_for_posted_work()
        if self._first_calls is None:
            self._begin()
        return [*self._describe_calls(), *self._describe_arrived()]

    async def close(self, cause: str | None = None) -> None:
        """Stop asking the callees. With a `cause`, cancel the calls that are left, and fail them.

        Without that, a handler that hangs would hold up the end of its worker as well.
        """
        for probe in self._probes.values():
            probe.cancel()
        if cause is None:
            return
        calls = self._list_calls()
        if self._roles is None:
            # Leave alone what was not waited for, since this process may stay to serve others.
            kinds = _CallClassifier()
            calls = [call for call in calls if call.options.kind == messages.UNARY]
            calls = [call for call in calls if kinds.classify(call) is not None]
        unread.expect_losses(self._roles or {parse_actor_name(call.target).role for call in calls})
        for call in calls:
            role, rank = parse_actor_name(call.target)
            self._fail(call, PeerLostError(f"{call!r}: {cause}", role=role, rank=rank, cause=cause))

    def _list_calls(self) -> list[OutgoingCall]:
        """Return the open calls that this wait is for."""
        return list_calls(self._endpoint, self._roles)

    def _cancel_calls_made_ahead(self) -> None:
        for call in list_calls(self._endpoint, self._roles):
            if call.options.is_ahead:
                self._fail(
                    call, Closed(f"{call!r} is cancelled, since this program is leaving the job")
                )

    def _begin(self) -> None:
        """Cancel the calls that were made ahead, and start to ask the callees of the others."""
        self._cancel_calls_made_ahead()
        self._first_calls = self._list_calls()
        if self._roles is None:
            casts = self._endpoint.list_incoming_casts()
            self._arrived_casts = [cast for cast in casts if cast.method.options.is_users]

        for target in {call.target for call in self._first_calls}:
            self._probes[target] = self._endpoint.spawn(self._follow_callee(target), "backlog")

    def _fail(self, call: OutgoingCall, error: RuntimeFault) -> None:
        # Skip a call that is settled by now. Failing an earlier one may have abandoned it too.
        callback = call.callback
        if callback is not None:
            self._endpoint.caller.abandon(call)
            callback(call, None, error)

    async def _follow_callee(self, target: str) -> None:
        """Keep asking `target` how far it is with our work, until it has none left or is gone.

        Nothing else tells that the calls of other processes, queued before ours, are advancing.
        """
        caller = self._endpoint.caller
        interval_s = _FIRST_PROBE_INTERVAL_S
        # Have the callee leave out the work that follows our first question. Its answers could
        # otherwise change for ever, and the wait would never end.
        first_probe_id = None
        with suppress(RuntimeFault):
            while caller.get_load(target):
                route = caller.routes.find(target)
                if route is not None and route.link is not None:
                    arguments = codec.encode_arguments((first_probe_id,), None)
                    probe = caller.call_async(target, BACKLOG_METHOD, arguments)
                    first_probe_id = first_probe_id or probe.call.id
                    self._queue_positions[target] = await probe
                await asyncio.sleep(interval_s)
                interval_s = min(2 * interval_s, _MAX_PROBE_INTERVAL_S)

    def _describe_calls(self) -> list[Outstanding]:
        assert self._first_calls is not None
        calls = self._list_calls()
        if not calls:
            return []
        kinds = _CallClassifier()
        targets_by_kind: dict[_CallKind, Counter[str]] = {}
        for call in calls:
            kind = kinds.classify(call)
            if kind is not None:
                targets_by_kind.setdefault(kind, Counter())[call.target] += 1

        finished_count = sum(call.callback is None for call in self._first_calls)
        progress = (finished_count, sum(self._queue_positions.values()))
        return [
            Outstanding(
                kind.what,
                targets.total(),
                kind.remedy,
                kind="call",
                on=tuple(targets),
                progress=progress,
                is_owed=kind.is_owed,
                patience=kind.patience,
            )
            for kind, targets in targets_by_kind.items()
        ]

    def _describe_arrived(self) -> list[Outstanding]:
        """Describe the casts of others that this process had accepted when the wait began."""
        counts = Counter(
            (cast.method.name, cast.state == QUEUED)
            for cast in self._arrived_casts
            if cast.state != CLOSED
        )
        return [
            Outstanding(
                f"casts of {method}() that {'are queued' if is_queued else 'run'} here",
                count,
                _CAST_REMEDY,
                is_owed=is_queued,
            )
            for (method, is_queued), count in counts.items()
        ]


class ServiceWork(OpenWork):
    """The work of a service at the end of its program, which a stop may have brought about."""

    def _list_calls(self) -> list[OutgoingCall]:
        calls = super()._list_calls()
        if not ending.is_stopped():
            return calls
        own_role = get_role_name(self._endpoint.peer)
        awaited_methods = set(map(name_method, collect_awaited_calls()))

        def is_awaited(call: OutgoingCall) -> bool:
            # Only send the casts to a callee that is stopped too. It may never begin them, and two
            # such workers would wait for each other.
            if ending.are_services_stopped() or get_role_name(call.target) == own_role:
                return call.options.kind == messages.CAST and call.route.link is None
            return name_method(call) not in awaited_methods

        return list(filter(is_awaited, calls))

    def _describe_arrived(self) -> list[Outstanding]:
        # A worker that is being stopped starts no more handlers.
        return [] if ending.is_stopped() else super()._describe_arrived()


def collect_awaited_calls() -> set[OutgoingCall]:
    """Return the calls for whose results some thread or task is waiting."""
    calls: set[OutgoingCall] = set()
    for _, futures in waits.list_awaited_futures():
        calls |= _collect_calls(futures)
    return calls


class _CallClassifier:
    """Decides for each open call whether it is waited for, and whether it is owed."""

    def __init__(self) -> None:
        daemons = {thread.ident for thread in threading.enumerate() if thread.daemon}
        self._left_to_daemons: set[OutgoingCall] = set()
        self._abandoned = _collect_calls(abandoned_futures.list_all())
        for thread, futures in waits.list_awaited_futures():
            is_task = thread == 0
            if thread in daemons or (is_task and ending.has_begun()):
                # A daemon thread ends with its program, and so does the call that it waits for.
                self._left_to_daemons |= _collect_calls(futures)
            elif is_task:
                # The task lives on, and gets the error if its call is cut off.
                self._abandoned |= _collect_calls(futures)

    def classify(self, call: OutgoingCall) -> _CallKind | None:
        """Return the kind of `call`, or None if it is not waited for."""
        name = name_method(call)
        # A cast of a service's clean-up stays owed, since a stopped process waits for nothing else.
        if call.is_running_cast and not call.options.is_cleanup:
            return _CallKind(f"casts of {name} that still run", _CAST_REMEDY, is_owed=False)
        if call.options.kind == messages.CAST:
            return _CallKind(f"casts of {name}", _CAST_REMEDY)
        if call in self._left_to_daemons:
            return None
        if call in self._abandoned:
            what = f"calls of {name} whose Timeout the program has caught"
            return _CallKind(what, "", is_owed=False, patience=ending.ABANDONED_WORK_PATIENCE)
        if abandoned_futures.is_beside_timeout(call):
            # The program has left a batch of calls at the timeout of one of them.
            return _CallKind(
                f"calls of {name} that were pending when another one timed out", "", is_owed=False
            )
        return _CallKind(f"calls of {name}", _CALL_REMEDY)


def _collect_calls(futures: Iterable[object]) -> set[OutgoingCall]:
    return {
        call for future in futures if isinstance(future, Future) for call in future._list_calls()
    }


def list_calls(endpoint: Endpoint, roles: Collection[str] | None) -> list[OutgoingCall]:
    """Return the open calls and casts to the user's methods in `roles`.

    A stream is left out, since it may wait for its consumer for ever.
    """
    return [
        call
        for call in endpoint.caller.list_open_calls()
        if call.options.kind != messages.STREAM
        and call.options.fails_program_at_exit
        and not is_internal(call.method)
        and (roles is None or parse_actor_name(call.target).role in roles)
    ]


# -- waiting, on a thread other than the peer loop's ---------------------------------------------


def finish_all(endpoint: Endpoint, stall_limit_s: float, *, is_service: bool) -> None:
    """Wait for all of a program's calls and casts, and fail it for those that are cut off."""
    work = ServiceWork(endpoint) if is_service else OpenWork(endpoint)
    with suppress(Closed):  # The job has ended, and has failed the calls.
        try:
            ending.finish(lambda: _run(endpoint, work.list_outstanding()), stall_limit_s)
        finally:
            _run(endpoint, work.close("the call was cut off, since the calling program has ended"))
        _run(endpoint, wait_for_last_answers(endpoint, stall_limit_s))


def finish_for_roles(
    endpoint: Endpoint, roles: Collection[str], limit_s: float, cause: str, *, is_fixed: bool
) -> list[Outstanding]:
    """Wait for the calls and casts to roles that are about to be removed, and return what is left.

    The calls that are left fail with `cause`. With `is_fixed`, no progress extends `limit_s`.
    """
    work = OpenWork(endpoint, roles)
    try:
        left = ending.wait_for(
            lambda: _run(endpoint, work.list_outstanding()), limit_s, is_fixed=is_fixed
        )
    except BaseException:
        with suppress(Closed):
            _run(endpoint, work.close())
        raise
    _run(endpoint, work.close(cause))
    return list(left)


def _run[T](endpoint: Endpoint, work: Coroutine[Any, Any, T]) -> T:
    loop = endpoint.mailbox.loop
    return peer_loop.run_blocking(work, loop, "this", "`await asyncio.to_thread(...)`")
