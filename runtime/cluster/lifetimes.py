"""Ends worker groups: when they are shut down, when nobody can reach them, and with the program."""

from __future__ import annotations

import atexit
import gc
import logging
import os
import time
import weakref
from _thread import start_new_thread
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from runtime.api import implicit_job
from runtime.base import program
from runtime.calls import role_owners, unfinished
from runtime.cluster.bundles import Bundles
from runtime.cluster.supervisor import GroupSupervisor
from runtime.control.public import run_with_client
from runtime.errors import Closed, ResourceInsufficientError, join_names

log = logging.getLogger(__name__)

T = TypeVar("T")

TIMEOUT_S = 30.0
"""How long running calls are waited for, unless the user has given a timeout."""
_EXIT_S = 5.0
"""What workers have for their exit when the calls have used up the timeout."""
_LOOK_S = 0.2


def shut_down(
    supervisors: Sequence[GroupSupervisor], timeout_s: float, *, at_exit: bool = False
) -> list[str]:
    """Wait for the supervisors' calls, end their workers, and give their bundles back.

    Returns what was cut off or has failed, in sentences. A timeout of 0 kills the workers at once.
    With `at_exit`, a call that fails meanwhile fails the program.
    """
    # Another thread may have ended some, whose names may be taken again.
    supervisors = [
        supervisor for supervisor in supervisors if supervisor in supervisor.bundles.supervisors
    ]
    deadline = time.monotonic() + timeout_s
    for supervisor in supervisors:
        supervisor.close()
    # All calls come first, since one group may need another to finish its own.
    problems = _finish_calls(
        [supervisor for supervisor in supervisors if supervisor.has_job], timeout_s, at_exit
    )
    for supervisor in supervisors:
        grace_s = max(deadline - time.monotonic(), min(timeout_s, _EXIT_S))
        problems += supervisor.remove(grace_s)
        supervisor.bundles.vacate(supervisor)
    if timeout_s:  # whoever kills workers knows that their work ends
        for problem in problems:
            log.warning("%s", problem)
    return problems


def shut_down_unasked(
    supervisors: Sequence[GroupSupervisor], *, force: bool = False, at_exit: bool = False
) -> bool:
    """Shut supervisors down where nobody gets a result, so that lost work fails the program instead.

    Returns whether all was finished. `force` is for a program that has failed already.
    """
    # Ranks that wait for one that has raised never finish, and the program has had that error.
    expects_loss = force or any(supervisor.is_stranded for supervisor in supervisors)
    problems = shut_down(
        supervisors, 0 if force else TIMEOUT_S, at_exit=at_exit and not expects_loss
    )
    if not expects_loss:
        for problem in problems:
            program.fail_at_exit(problem)
    return not problems


def _finish_calls(
    supervisors: Sequence[GroupSupervisor], timeout_s: float, at_exit: bool
) -> list[str]:
    if not supervisors:
        return []
    roles = {supervisor.name for supervisor in supervisors}
    when = f"after {timeout_s:.3g} s" if timeout_s else "by force"
    cause = f"the call was cut off, since its group was shut down {when}"
    endpoint = supervisors[0].endpoint
    try:
        late = run_with_client(
            lambda _: unfinished.finish_calls(endpoint, roles, timeout_s, cause, at_exit=at_exit),
            "asyncio.to_thread",
        )
    except Closed:
        return [f"the job has ended while {join_names(sorted(roles))} was being shut down"]
    if not late:
        return []
    calls = unfinished.describe_calls(late)
    return [
        f"the shutdown has cut off {calls} {when}: wait for a call's result first, or cancel "
        "a call that never ends"
    ]


# -- what nobody can reach ---------------------------------------------------------------------


def register(group: object, supervisor: GroupSupervisor) -> None:
    """Tie a supervisor to its cluster, and its life to the user's group."""
    supervisor.group = weakref.ref(group)
    supervisor.bundles.supervisors.append(supervisor)
    role_owners.register(supervisor.name, group)
    watch(group)


def watch(handle: object) -> None:
    """Have what belongs to a cluster or a group ended when that object is collected."""
    finalizer = weakref.finalize(handle, _on_collected, os.getpid())
    finalizer.atexit = False


def sweep() -> bool:
    """End the dropped groups that are idle, and release the dropped clusters that are empty.

    Returns whether a dropped group is left that is still at work.
    """
    is_any_busy = False
    with implicit_job.lock:
        for bundles in list(implicit_job.clusters):
            for supervisor in list(bundles.supervisors):
                if supervisor.is_dropped and not _end_if_idle(supervisor):
                    is_any_busy = True
            if bundles.is_dropped and not bundles.supervisors:
                bundles.release()
    return is_any_busy


def with_room(take: Callable[[], T], bundles: Bundles) -> T:
    """Call `take`, which asks for GPUs. If it is refused, end what is out of use, and try again."""
    sweep()
    with suppress(ResourceInsufficientError):
        return take()
    gc.collect()  # a dropped group may be part of a cycle
    sweep()
    with suppress(ResourceInsufficientError):
        return take()
    _drop_replaced_group(bundles)
    sweep()
    try:
        return take()
    except ResourceInsufficientError as error:
        if names := [supervisor.name for supervisor in implicit_job.list_supervisors()]:
            error.add_note(
                f"This program still uses {join_names(names)}. To free a group's bundles, call its "
                "shutdown(), or delete all that refers to it."
            )
        raise


def _drop_replaced_group(bundles: Bundles) -> None:
    """In `group = WorkerGroup(...)`, let go of the variable's old group before the assignment does.

    Without this, a notebook's cell that runs again would find its GPUs taken by its last run.
    """
    variable = program.find_assigned_variable()
    if variable is None:
        return
    namespace, name = variable
    supervisor = _find_supervisor(namespace.get(name))
    if supervisor is None or supervisor.is_busy() or supervisor.owns_queues():
        return
    makes_room = supervisor.bundles is bundles or supervisor.bundles.supervisors == [supervisor]
    if not makes_room:
        return
    old_group = weakref.ref(namespace.pop(name))
    program.clear_last_traceback()  # a cell is mostly run again because a call has failed
    gc.collect()
    still_used = old_group()
    if still_used is not None:
        namespace[name] = still_used


def _find_supervisor(group: object) -> GroupSupervisor | None:
    supervisors: list[GroupSupervisor] = implicit_job.list_supervisors()
    for supervisor in supervisors:
        if group is not None and supervisor.group is not None and supervisor.group() is group:
            return supervisor
    return None


def _end_if_idle(supervisor: GroupSupervisor) -> bool:
    """Return False if the supervisor has to be looked at again."""
    if supervisor.is_busy():
        return False
    if supervisor.owns_queues():  # they are reached by name
        return True
    if not supervisor.was_called:  # it may have been meant to work in the background
        log.warning("the group %s is ended, since nothing refers to it any more", supervisor.name)
    shut_down_unasked([supervisor], force=supervisor.is_stranded)
    return True


def _on_collected(pid: int) -> None:
    # The collector may have interrupted any thread, inside of any lock. So this neither waits nor
    # uses `threading.Thread`, whose start takes locks.
    if os.getpid() == pid and implicit_job.clusters:
        with suppress(RuntimeError):  # the interpreter exits, and ends all groups anyway
            start_new_thread(_sweep_until_done, ())


def _sweep_until_done() -> None:
    while sweep():
        time.sleep(_LOOK_S)


# -- the program's end -------------------------------------------------------------------------


def end_with_program() -> None:
    """Have all groups shut down when the program ends, before its job is."""
    program.watch_exit()
    atexit.unregister(_at_exit)
    atexit.register(_at_exit, os.getpid())  # the last to be registered runs first


def _at_exit(pid: int) -> None:
    # The workers of a program that has failed are stopped with its job, and not waited for.
    if os.getpid() == pid and not program.find_exit_code():
        with implicit_job.lock:
            shut_down_unasked(implicit_job.list_supervisors(), at_exit=True)
