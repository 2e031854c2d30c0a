"""Make the call of `RoleGroup.call_any`: choose the least busy member, and fail over if it is lost.

The load of a member is the number of this process's calls that it has not answered. A call moves to
another member only if it is idempotent or had not been sent. It tries each member at most once, and
all tries share one deadline. Members that keep failing are avoided (`failing.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from runtime.calls import submit
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.gather import is_callee_lost
from runtime.calls.outgoing import OutgoingCall


def choose_member(endpoint: Endpoint, members: Sequence[str], method: str) -> str:
    """Return the first of the least busy `members`, but avoid those that keep failing `method`."""
    caller = endpoint.caller
    now = endpoint.mailbox.loop.time()
    usable = [name for name in members if not caller.failing_members.is_paused(name, method, now)]
    return min(usable or members, key=caller.get_load)


class BalancedCall:
    """One call that any of several members may answer. Its methods run on the peer loop."""

    def __init__(
        self,
        endpoint: Endpoint,
        targets: Sequence[str],
        prepared: submit.PreparedCall,
        future: Future[Any],
        calls: list[OutgoingCall],
    ) -> None:
        """Prepare a call to one of `targets`. Of equally busy targets, the earlier one is chosen.

        The list `calls` is kept up to date with the current attempt.
        """
        self._endpoint = endpoint
        self._untried_targets = list(targets)
        self._prepared_call = prepared
        self._future = future
        self._calls = calls
        self._failing_members = endpoint.caller.failing_members
        self._clock = endpoint.mailbox.loop.time
        self._started_at = self._clock()

    def start(self) -> None:
        """Call the least busy of the members that have not been tried yet."""
        method, payload, options = self._prepared_call
        target = choose_member(self._endpoint, self._untried_targets, method)
        self._untried_targets.remove(target)

        options = options.shorten_timeout(self._clock() - self._started_at)
        if self._untried_targets:
            # If this member dies, another one can answer sooner than its next process.
            options = options._replace(retry=0)
        prepared = submit.PreparedCall(method, payload, options)

        self._calls.clear()
        submit.start_call(self._endpoint, target, prepared, self._on_answer, self._calls)
        for call in self._calls:  # There is none if it could not be sent.
            self._failing_members.record_start(call, self._clock())

    def _on_answer(self, call: OutgoingCall, value: Any, error: Exception | None) -> None:
        """Settle the future, or try another member if this one was lost."""
        self._failing_members.record_answer(call, error, self._clock())
        may_repeat = self._prepared_call.options.idempotent or call.link is None
        is_wanted = not self._future.done()
        if is_callee_lost(error) and may_repeat and self._untried_targets and is_wanted:
            self.start()
        else:
            self._future.settle(value, error)
