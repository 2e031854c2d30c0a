"""Collect the answers of several members in one future."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from runtime.calls.future import Future
from runtime.calls.outgoing import AnswerCallback
from runtime.errors import CallGroupError, Failure, PeerLostError
from runtime.job import ActorInfo


class GroupAnswers:
    """The answers of all `members`, one future."""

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
        self._left = len(members)
        if not members:
            self._finish()

    def member(self, index: int) -> AnswerCallback:
        """Who waits for member `index`."""
        return lambda _, value, error: self.record(index, value, error)

    def record(self, index: int, value: Any, error: Exception | None = None) -> None:
        if error is None or self._return_exceptions:
            self._results[index] = value if error is None else error
        else:
            self._errors[index] = error
        self._left -= 1
        if not self._left:
            self._finish()

    def _finish(self) -> None:
        """All have answered."""
        if not self._errors:
            self._future.settle(self._results)
            return
        partial = {i: r for i, r in enumerate(self._results) if i not in self._errors}
        error = build_group_error(self._method, self._members, self._errors, partial)
        self._future.settle(error=error)


def build_group_error(
    method: str,
    members: Sequence[ActorInfo],
    errors: Mapping[int, Exception],
    partial: dict[int, Any],
) -> CallGroupError:
    """What a call of `members` failed with: `errors` and the results of the others, by place."""
    failures = []
    texts = []
    for index, error in sorted(errors.items()):
        info = members[index]
        cause = error.cause if isinstance(error, PeerLostError) else _headline(error)
        failures.append(Failure(info.role, info.rank, info.host, cause, (), error))
        # Why a connection has ended, a limit perhaps, stands only in the error's text.
        text = _headline(error) if cause == "connection lost" else cause
        texts.append(f"{info.role}-{info.rank}: {text}")
    told = "; ".join(texts[:8])
    more = f"; and {len(failures) - 8} more" if len(failures) > 8 else ""
    return CallGroupError(
        f"{method}() failed in {len(failures)} of {len(members)} members: {told}{more}",
        [errors[index] for index in sorted(errors)],
        failures,
        partial,
    )


def _headline(error: Exception) -> str:
    return str(error).partition("\n")[0].partition(" (raised in ")[0]
