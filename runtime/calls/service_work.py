"""Find out which calls and casts a service owes when its job ends (`control/service_drain.py`).

It owes what it has handed over before (`WorkToDrain`), and while it cleans up (`CleanupWork`).
"""

from __future__ import annotations

from collections.abc import Callable

from runtime.base import waits
from runtime.base.user_program.ending import Outstanding
from runtime.calls.activity import QueueDrain
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import abandoned_futures, name_method
from runtime.calls.outgoing import OutgoingCall
from runtime.calls.outstanding import OpenWork, collect_awaited_calls, list_calls
from runtime.job import parse_actor_name
from runtime.wire import messages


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

    def _describe_arrived(self) -> list[Outstanding]:
        return []  # Their senders wait for them.


class CleanupWork(OpenWork):
    """The calls, casts and puts that a service has made in its clean-up."""

    def __init__(self, endpoint: Endpoint, queues: QueueDrain) -> None:
        self._queues = queues
        targets = {call.target for call in list_calls(endpoint, None) if call.options.is_cleanup}
        super().__init__(endpoint, {parse_actor_name(target).role for target in targets})

    async def list_outstanding(self) -> list[Outstanding]:
        return await super().list_outstanding() + await self._queues.list_cleanup_items()

    def _list_calls(self) -> list[OutgoingCall]:
        return [call for call in super()._list_calls() if call.options.is_cleanup]
