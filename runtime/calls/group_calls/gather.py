"""Collect the answers of several members in one future, and their failures in one error."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, cast

from runtime.calls.discovery.directory import CAUSE_UNKNOWN, advise_on_clean_exit
from runtime.calls.future import Future
from runtime.calls.outgoing import AnswerCallback
from runtime.errors import CallGroupError, Failure, PeerLostError, RemoteError
from runtime.job import ActorInfo
from runtime.wire.remote import summarize_remote_error

_MAX_DESCRIBED_FAILURES = 8
"""The text of a `CallGroupError` names at most this many members."""


class GroupAnswers:
    """Collects the answers to a group call, and completes its future when all `members` are done.

    A member is done when it has answered or failed. This runs on the peer loop.
    """

    def __init__(
        self,
        future: Future[list[Any]],
        members: Sequence[ActorInfo],
        method: str,
        return_exceptions: bool,
    ) -> None:
        self._future = future
        self._members = members
        self._method = method
        self._return_exceptions = return_exceptions
        self._results: list[Any] = [None] * len(members)
        self._errors: dict[int, Exception] = {}
        self._unanswered_count = len(members)
        if not members:
            self._settle_future()

    def make_callback(self, index: int) -> AnswerCallback:
        """Return the callback for the call to the member `index`."""
        return lambda _, value, error: self.record(index, value, error)

    def record_when_done(self, futures: Sequence[Future[Any]]) -> None:
        """Record the outcome of each member's future when it comes, unless it is cancelled."""

        def record_outcome(index: int, future: Future[Any]) -> None:
            if not future.cancelled():
                error = cast(Exception | None, future.take_error())
                self.record(index, None if error else future.result(), error)

        for index, future in enumerate(futures):
            future.add_done_callback(partial(record_outcome, index))

    def record(self, index: int, value: Any, error: Exception | None = None) -> None:
        """Record the result or the error of the member `index`."""
        if error is None:
            self._results[index] = value
        elif self._return_exceptions:
            self._results[index] = error
        else:
            self._errors[index] = error
        self._unanswered_count -= 1
        if not self._unanswered_count:
            self._settle_future()

    def _settle_future(self) -> None:
        """Give the future the list of results, or one error that names every failure."""
        if not self._errors:
            self._future.settle(self._results)
            return
        partial_results = dict(enumerate(self._results))
        for index in self._errors:
            del partial_results[index]
        error = build_group_error(self._method, self._members, self._errors, partial_results)
        self._future.settle(error=error)


def is_callee_lost(error: BaseException | None) -> bool:
    """Return whether the callee itself was lost, and not a process that its handler called."""
    return isinstance(error, PeerLostError) and not isinstance(error, RemoteError)


def build_group_error(
    method: str,
    members: Sequence[ActorInfo],
    errors: Mapping[int, Exception],
    partial_results: dict[int, Any],
) -> CallGroupError:
    """Build the error of a call of `members`. Both mappings have a member's index as their key."""
    failures = []
    descriptions = []
    for index, error in sorted(errors.items()):
        info = members[index]
        cause = _summarize_error(error)
        description = cause
        if isinstance(error, PeerLostError):
            cause = error.cause
            # Show the exit cause if it is known. Otherwise keep the error's message, which alone
            # says why the link has ended, for example at a resource limit.
            if cause != CAUSE_UNKNOWN:
                description = cause
        failures.append(Failure(info.role, info.rank, info.host, cause, (), error))
        descriptions.append(f"{info.role}-{info.rank}: {description}")

    shown = descriptions[:_MAX_DESCRIBED_FAILURES]
    if len(failures) > len(shown):
        shown.append(f"and {len(failures) - len(shown)} more")
    reason = f"{method}() failed in {len(failures)} of {len(members)} members: {'; '.join(shown)}"
    return CallGroupError(
        reason + advise_on_clean_exit(*(failure.cause for failure in failures)),
        [errors[index] for index in sorted(errors)],
        failures,
        partial_results,
    )


def _summarize_error(error: Exception) -> str:
    """Return the first line of an error's message, without the origin of a remote error."""
    message = summarize_remote_error(error) if isinstance(error, RemoteError) else str(error)
    return message.partition("\n")[0]
