"""Provide `WorkerGroup.workers`: a `RoleGroup` whose calls keep the group's ranks in step."""

from __future__ import annotations

from concurrent.futures import CancelledError
from copy import copy
from functools import partial
from typing import Any

from runtime.base.futures import cancel_all, list_awaited
from runtime.calls import batch, gather, submit
from runtime.calls.future import Future
from runtime.calls.group import RoleGroup
from runtime.calls.method import get_rpc_name
from runtime.cluster.calls import CallPart, GroupCaller
from runtime.errors import WorkerFailureError


class LockstepRoleGroup(RoleGroup):
    """A `RoleGroup` whose `call` goes through the group's `GroupCaller`."""

    def __init__(self, name: str, caller: GroupCaller) -> None:
        super().__init__(name)
        self._caller = caller

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle it as an ordinary `RoleGroup`, since only the program has the `GroupCaller`."""
        ordinary = RoleGroup.__new__(RoleGroup)
        vars(ordinary).update(vars(self))
        del vars(ordinary)["_caller"]
        return copy, (ordinary,)

    def call(
        self, method: submit.MethodRef, /, *args: Any, _scatter: bool = False, **kwargs: Any
    ) -> Future[list[Any]]:
        """Call all members as one step. Results and errors are those of `RoleGroup.call`."""
        name = get_rpc_name(method)
        ranks = [actor.rank for actor in self]
        if len(ranks) < 2 or not self._caller.lockstep.is_gated(name):
            return super().call(method, *args, _scatter=_scatter, **kwargs)

        if _scatter:
            arguments = batch.scatter_arguments(len(ranks), args, kwargs)
            parts = [
                CallPart([rank], rank_args, rank_kwargs)
                for rank, (rank_args, rank_kwargs) in zip(ranks, arguments, strict=True)
            ]
        else:
            parts = [CallPart(ranks, args, kwargs)]
        rank_futures = [future for _, future in self._caller.send(name, parts, self._options)]

        def describe() -> str:
            return f"the result of {name}() of role {self.name}"

        def abandon(_: object) -> None:
            cancel_all(rank_futures)

        mailbox = self._endpoint.mailbox
        combined: Future[list[Any]] = Future(
            mailbox, (), describe, abandon, partial(list_awaited, rank_futures)
        )
        members = [actor.info for actor in self]
        answers = gather.GroupAnswers(combined, members, name, self._return_exceptions)
        mailbox.run(_forward_answers, rank_futures, answers)
        return combined


def _forward_answers(rank_futures: list[Future[Any]], answers: gather.GroupAnswers) -> None:
    """Have each rank's answer recorded when it comes. This runs on the peer loop."""
    for index, future in enumerate(rank_futures):
        future.add_done_callback(partial(_record_answer, answers, index))


def _record_answer(answers: gather.GroupAnswers, index: int, future: Future[Any]) -> None:
    """Record a rank's result, or the error that an ordinary `RoleGroup` would have got."""
    try:
        error = future.exception()
    except CancelledError:
        return
    if error is None:
        answers.record(index, future.result())
        return
    assert isinstance(error, WorkerFailureError)
    # A rank that was refused, since the group is out of step, has no failure of its own.
    original_error = error.failures[0].error if error.failures else error
    answers.record(index, None, original_error)
