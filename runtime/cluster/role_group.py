"""`WorkerGroup.workers`: a `RoleGroup` whose calls are steps."""

from __future__ import annotations

from concurrent.futures import CancelledError
from copy import copy
from functools import partial
from typing import Any

from runtime.base import futures as waiting
from runtime.calls import batch, gather, submit
from runtime.calls.future import Future
from runtime.calls.group import RoleGroup
from runtime.calls.method import get_rpc_name
from runtime.cluster.calls import CallPart, GroupCaller
from runtime.errors import WorkerFailureError


class LockstepRoleGroup(RoleGroup):
    """Makes `call` by the group's `GroupCaller`, which keeps the ranks in step."""

    def __init__(self, name: str, caller: GroupCaller) -> None:
        super().__init__(name)
        self._caller = caller

    def __reduce__(self) -> tuple[Any, ...]:
        """Travel as a plain `RoleGroup`, since only the program has the `GroupCaller`."""
        plain = RoleGroup.__new__(RoleGroup)
        vars(plain).update(vars(self))
        del vars(plain)["_caller"]
        return copy, (plain,)

    def call(
        self, method: submit.MethodRef, /, *args: Any, _scatter: bool = False, **kwargs: Any
    ) -> Future[list[Any]]:
        name = get_rpc_name(method)
        ranks = [actor.rank for actor in self]
        if len(ranks) < 2 or not self._caller.lockstep.is_guarded(name):
            return super().call(method, *args, _scatter=_scatter, **kwargs)
        if _scatter:
            given = batch.scatter_arguments(len(ranks), args, kwargs)
            parts = [CallPart([rank], *own) for rank, own in zip(ranks, given, strict=True)]
        else:
            parts = [CallPart(ranks, args, kwargs)]
        futures = [future for _, future in self._caller.send(name, parts, self._options)]

        def describe() -> str:
            return f"the result of {name}() of role {self.name}"

        def abandon(_: object) -> None:
            waiting.cancel_all(futures)

        mailbox = self._endpoint.mailbox
        whole: Future[list[Any]] = Future(mailbox, (), describe, abandon)
        answers = gather.GroupAnswers(
            whole, [actor.info for actor in self], name, self._return_exceptions
        )
        mailbox.run(_collect, futures, answers)
        return whole


def _collect(futures: list[Future[Any]], answers: gather.GroupAnswers) -> None:
    """On the loop: pass each rank's answer on when it comes."""
    for place, future in enumerate(futures):
        future.add_done_callback(partial(_pass_on, answers, place))


def _pass_on(answers: gather.GroupAnswers, place: int, future: Future[Any]) -> None:
    """Pass on a result, or the error that a `RoleGroup` would have got."""
    try:
        error = future.exception()
    except CancelledError:
        return
    if error is None:
        answers.record(place, future.result())
        return
    assert isinstance(error, WorkerFailureError)
    answers.record(place, None, error.failures[0].error if error.failures else error)
