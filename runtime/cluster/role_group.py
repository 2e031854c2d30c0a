"""Provide `WorkerGroup.workers`: a `RoleGroup` whose calls keep the group's ranks in step."""

from __future__ import annotations

from copy import copy
from typing import Any

from runtime.calls import batch, submit
from runtime.calls.future import Future
from runtime.calls.group import RoleGroup
from runtime.calls.group_calls import gather
from runtime.calls.method import get_rpc_name
from runtime.calls.signatures import calls_all
from runtime.cluster.calls import CallPart, GroupCaller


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

    @calls_all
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
        sent = self._caller.send(name, parts, self._options, wraps_errors=False)
        rank_futures = [future for _, future in sent]

        joint = self._caller.create_joint_future(name, rank_futures)
        members = [actor.info for actor in self]
        answers = gather.GroupAnswers(joint, members, name, self._return_exceptions)
        self._endpoint.mailbox.run(answers.record_when_done, rank_futures)
        return joint
