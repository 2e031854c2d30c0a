"""Make one call of `RoleGroup.call_any`, and fail over if its member is lost.

The `Balancer` chooses the member of each attempt. A call fails over only if it is idempotent or had
not been sent: once for each other member, and then `retry` times. All attempts share one deadline.
"""

from __future__ import annotations

from typing import Any

from runtime.calls import submit
from runtime.calls.affinity import Affinity
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.gather import is_callee_lost
from runtime.calls.outgoing import OutgoingCall
from runtime.calls.routes import Route


class BalancedCall:
    """One call that any of several members may answer. Its methods run on the peer loop."""

    attempt: OutgoingCall

    def __init__(
        self,
        endpoint: Endpoint,
        members: tuple[str, ...],
        prepared: submit.PreparedCall,
        future: Future[Any],
        calls: list[OutgoingCall],
        affinity: Affinity | None,
    ) -> None:
        """Prepare a call to one of `members`. Of equally busy members, the earlier one is chosen.

        The list `calls` is kept up to date with the current attempt.
        """
        self.members = members
        self.method = prepared.method
        self.affinity = affinity
        self._endpoint = endpoint
        self._prepared_call = prepared
        self._future = future
        self._calls = calls
        self._failure_count = 0
        self._clock = endpoint.mailbox.loop.time
        self._started_at = self._clock()

    def start(self) -> None:
        """Call the member that the balancer chooses."""
        balancer = self._endpoint.balancer
        routes = balancer.watch(self.members)
        self.send_to(balancer.choose(routes, self.method, self.affinity))

    def send_to(self, route: Route) -> None:
        """Give up the current attempt, if there is one, and make the next on `route`."""
        self._endpoint.caller.abandon_all(self._calls)
        self._calls.clear()

        method, payload, options = self._prepared_call
        options = options.shorten_timeout(self._clock() - self._started_at)
        if options.retry:
            # The caller's own retries would wait for the same member to restart. Ours are used up
            # only by deaths, and not by a link that keeps breaking.
            is_retry_next = options.idempotent and self._failure_count >= len(self.members) - 1
            options = options._replace(retry=0, awaits_ruling=is_retry_next)
        prepared = submit.PreparedCall(method, payload, options)

        submit.start_call(self._endpoint, route.name, prepared, self._on_answer, self._calls)
        for call in self._calls:  # There is none if it could not be made.
            self.attempt = call
            self._endpoint.balancer.record_attempt(self)

    def _on_answer(self, call: OutgoingCall, value: Any, error: Exception | None) -> None:
        """Settle the future, or try again if the member was lost."""
        self._endpoint.balancer.record_answer(call, error)
        if is_callee_lost(error) and self._may_fail_over(call):
            self._failure_count += 1
            self.start()
        else:
            self._future.settle(value, error)

    def _may_fail_over(self, call: OutgoingCall) -> bool:
        options = self._prepared_call.options
        limit = len(self.members) - 1
        if options.idempotent:
            limit += options.retry
        may_repeat = options.idempotent or call.link is None
        return may_repeat and self._failure_count < limit and not self._future.done()
