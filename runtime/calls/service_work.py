"""Find out which calls and casts a service owes when its job ends (`control/service_drain.py`).

It owes what it has handed over before (`WorkToDrain`), and while it cleans up (`CleanupWork`). The
tasks that its handlers have left running get a short time too (`HandlerTasks`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any

from runtime.base import waits
from runtime.base.user_program import cleanup, ending
from runtime.base.user_program.ending import Outstanding
from runtime.calls.activity import QueueDrain
from runtime.calls.calling.routes import Route
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import abandoned_futures, name_method
from runtime.calls.outgoing import OutgoingCall
from runtime.calls.outstanding import OpenWork, collect_awaited_calls, list_calls
from runtime.job import parse_actor_name
from runtime.wire import messages

logger = logging.getLogger(__name__)

_TASK_PATIENCE_S = 3.0
"""How long a service waits without progress for the tasks of its handlers, which may never end."""
_TASK_PAUSE_S = 0.1
"""How long such a task may take between two calls, before it counts as ended."""


class WorkToDrain(OpenWork):
    """The work that a service has handed over so far, while its program may still be running.

    Later calls are left out, or the wait would never end beside an endless loop. So are the calls
    whose results the program means to read, since it is about to be stopped. Those are the calls of
    the `awaited_methods`, which grow by each method that the program is seen to wait for, and all
    calls while it `has_unwanted_results`. What a handler has left behind at its return is owed.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        awaited_methods: set[str],
        has_unwanted_results: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(endpoint)
        self._awaited_methods = awaited_methods
        self._has_unwanted_results = has_unwanted_results

    def _list_calls(self) -> list[OutgoingCall]:
        calls = self._first_calls
        if calls is None:
            calls = super()._list_calls()
        awaited_calls = collect_awaited_calls()
        self._awaited_methods.update(map(name_method, awaited_calls))
        has_unwanted_results = self._has_unwanted_results()
        waiting_handlers = waits.collect_waiting_handlers()

        def is_handed_over(call: OutgoingCall) -> bool:
            if call.options.kind == messages.CAST:
                return True
            is_given_up = call.options.is_ahead or abandoned_futures.is_beside_timeout(call)
            if is_given_up or call in awaited_calls:
                return False
            handler = call.options.parent
            has_returned = handler is not None and not handler.is_handler_running
            if has_returned and handler not in waiting_handlers:
                return True
            return not has_unwanted_results and name_method(call) not in self._awaited_methods

        return [call for call in calls if call.callback is not None and is_handed_over(call)]

    def _cancel_calls_made_ahead(self) -> None:
        pass  # A loop that still runs would get their errors.

    def _has_unsent_casts(self, route: Route) -> bool:
        return not set(route.list_waiting_casts()).isdisjoint(self._first_calls or ())

    def _describe_arrived(self) -> list[Outstanding]:
        return []  # Their senders wait for them.


class HandlerTasks:
    """The calls of tasks that handlers have left running, during one round of a service's drain.

    Such a task may be an endless loop, so it is not owed, and is waited for only briefly. It
    advances when it ends, or when a call ends that was open at first.
    """

    def __init__(self, endpoint: Endpoint, stall_limit_s: float, given_up: set[Any]) -> None:
        """Leave out the tasks of the handlers in `given_up`, to which `give_up` adds."""
        self._endpoint = endpoint
        self._patience = _TASK_PATIENCE_S / max(stall_limit_s, _TASK_PATIENCE_S)
        self._given_up = given_up
        self._first_calls: list[OutgoingCall] | None = None
        self._last_seen_at: dict[Any, float] = {}
        """For each handler, when a task of it has last had an open call."""

    def list_outstanding(self) -> list[Outstanding]:
        """Return the tasks that are still making calls. Use this on the peer loop."""
        handlers = {
            handler
            for handler in waits.collect_waiting_handlers() - self._given_up
            if not handler.is_handler_running
        }
        calls = [
            call
            for call in list_calls(self._endpoint, None)
            if call.options.parent in handlers and not call.options.is_ahead
            if call.options.kind == messages.UNARY
        ]
        if self._first_calls is None:
            self._first_calls = calls
        now = time.monotonic()
        self._last_seen_at = {
            handler: seen_at
            for handler, seen_at in self._last_seen_at.items()
            if now - seen_at < _TASK_PAUSE_S
        }
        self._last_seen_at.update((call.options.parent, now) for call in calls)
        if not self._last_seen_at:
            return []

        work = Outstanding(
            "tasks of handlers that wait for calls",
            len(self._last_seen_at),
            kind="call",
            on=tuple({call.target for call in calls}),
            progress=len(self._list_first_calls_left()),
            is_owed=False,
            patience=self._patience,
        )
        return [work]

    def give_up(self) -> None:
        """Wait no more for the tasks that are left. Name those that are in their first call."""
        self._given_up.update(self._last_seen_at)
        # Say nothing of a task that has made calls before, as every endless loop has.
        stalled = {
            name_method(call)
            for call in self._list_first_calls_left()
            if not call.options.parent.has_finished_call
        }
        if stalled and self._last_seen_at and not ending.is_stopped():
            logger.warning(
                "the job's end cuts off a handler's task that still waits for %s: await the call "
                "in the handler itself, or await or cancel the task in an async teardown()",
                ", ".join(sorted(stalled)),
            )

    def _list_first_calls_left(self) -> list[OutgoingCall]:
        return [call for call in self._first_calls or () if call.callback is not None]


class CleanupWork(OpenWork):
    """The calls, casts and puts that a service has made in its clean-up."""

    def __init__(self, endpoint: Endpoint, queues: QueueDrain) -> None:
        self._queues = queues
        targets = {call.target for call in list_calls(endpoint, None) if call.options.is_cleanup}
        targets |= cleanup.state.cast_targets
        super().__init__(endpoint, {parse_actor_name(target).role for target in targets})

    async def list_outstanding(self) -> list[Outstanding]:
        return await super().list_outstanding() + await self._queues.list_cleanup_items()

    def _list_calls(self) -> list[OutgoingCall]:
        return [call for call in super()._list_calls() if call.options.is_cleanup]

    def _describe_begun_casts(self) -> list[Outstanding]:
        # Count them as owed, since a stopped process waits for nothing else.
        return [
            work._replace(is_owed=True)
            for work in super()._describe_begun_casts()
            if not cleanup.state.cast_targets.isdisjoint(work.on)
        ]
