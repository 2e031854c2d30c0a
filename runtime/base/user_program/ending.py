"""End a program: run the steps of its end in their order, and decide its exit code.

There is one rule for launched workers, embedded ranks, lone scripts, drivers and attached programs.
What the program has handed over is waited for while any of it advances (`wait_for`). What is left
then fails the program, by name (`fail`).

`Step` lists the steps. The layers above `add` their actions to them, instead of registering exit
handlers. A launched worker calls `run` itself, and in any other program one exit handler does.
"""

from __future__ import annotations

import atexit
import enum
import logging
import math
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from runtime.base.user_program import program
from runtime.base.wait_records import OpenWait, WaitKind
from runtime.base.waits import LONG_WAIT_S, Wait
from runtime.errors import RuntimeFault, join_names

logger = logging.getLogger(__name__)

_FIRST_POLL_INTERVAL_S = 0.001
_MAX_POLL_INTERVAL_S = 0.05
_SHOW_INTERVAL_S = 2.0
_MAX_NAMES_IN_MESSAGE = 4
_EXIT_MARGIN_S = 2.0
"""How long before it would be killed a stopped process stops waiting, so that it can exit."""

ABANDONED_WORK_PATIENCE = 0.25
"""The share of the limit for which work is waited for if nobody may want its result any more."""

Action = Callable[[], object]


class Step(enum.Enum):
    """The steps of a program's end, in their order. They also run after a failure."""

    END_RAY_SESSION = enum.auto()
    """Kill what a program of Ray has started, without waiting for its calls, as Ray does."""
    CANCEL = enum.auto()
    """Give up the work whose result nobody will use, such as what `rollouts` has asked for."""
    FINISH_WORK = enum.auto()
    """Wait for the program's calls, casts and puts."""
    CLOSE_SIDE_GROUPS = enum.auto()
    """Close the process groups that carry tensors between roles, which the calls may have used."""
    HAND_OVER_ITEMS = enum.auto()
    """End this process's part in its queues, and wait for the readers that need it."""
    END_GROUPS = enum.auto()
    """Shut down the worker groups."""
    STORE_CHECKPOINTS = enum.auto()
    """Wait until the last step is stored."""
    REPORT_ERRORS = enum.auto()
    """Fail the program for the errors that nobody has read, and log the closing warnings."""
    SERVE_OTHERS = enum.auto()
    """Tell the job that the program has returned, and stay while others fetch what it keeps."""
    REPORT_STOP = enum.auto()
    """Fail a program that a signal has cut short."""
    LEAVE_JOB = enum.auto()
    """Close this process's connection to its job."""
    STOP_JOBS = enum.auto()
    """Stop the jobs that the program has started, and wait for their end."""


class Outstanding(NamedTuple):
    """Work of one kind that the program has handed over, and that is not done yet."""

    what: str
    """The work in words, in the plural and without a number, such as "calls of reward.score()"."""
    amount: int
    remedy: str = ""
    """What the user should write if this work is cut off."""
    kind: WaitKind = "other"
    on: tuple[str, ...] = ()
    """The workers that have to do the work, if they are known."""
    progress: object = None
    """A value that changes when the work advances although its amount stays the same."""
    is_owed: bool = True
    """False for work that is waited for, but whose loss does not fail the program."""
    patience: float = 1.0
    """The share of the limit for which this work is waited for without progress."""


class LostWorkError(RuntimeFault):
    """What a worker reports to its job if the program has returned, and its end has failed."""


@dataclass
class _EndState:
    """What is to be done at this process's end, and what has gone wrong."""

    actions: dict[Step, list[Action]] = field(default_factory=dict)
    failures: dict[str, int] = field(default_factory=dict)
    """The exit code for each reason that was given to `fail`."""
    is_arranged: bool = False
    """Whether an exit handler or a worker is going to call `run`."""
    is_worker: bool = False
    are_services_stopped: bool = False
    """True in a service once its job is stopping all services together."""
    has_drained: bool = False
    """True in a service once its first round of draining has begun."""
    has_begun: bool = False
    is_leaving_early: bool = False
    """Whether `finish_work` runs, for a program that has neither ended nor failed."""
    has_exit_handler_run: bool = False
    get_stop_deadline: Callable[[], float | None] = lambda: None
    show_wait: Callable[[str], None] | None = None


_state = _EndState()


def _forget_parents_end() -> None:
    global _state
    _state = _EndState()


# A forked child must neither end its parent's job, nor fail for its parent's failures.
os.register_at_fork(after_in_child=_forget_parents_end)


# -- the steps ---------------------------------------------------------------------------------


def add(step: Step, action: Action) -> None:
    """Have `action` called in `step`, on the main thread. Adding it again changes nothing.

    The action must start no thread, since Python 3.12 refuses that in an exit handler. If it
    raises, the program fails and the other actions still run.
    """
    arrange()
    actions = _state.actions.setdefault(step, [])
    if action not in actions:
        actions.append(action)


def remove(step: Step, action: Action) -> None:
    """Undo `add`. Do nothing if the action is not there."""
    with suppress(KeyError, ValueError):
        _state.actions[step].remove(action)


def arrange() -> None:
    """Have the steps run when the interpreter exits, unless a worker has promised to run them."""
    if not _state.is_arranged:
        _state.is_arranged = True
        program.watch_exit()
        atexit.register(_run_at_exit, _state)


def promise_to_run() -> None:
    """Register no exit handler, since this process is a worker that calls `run` itself."""
    _state.is_arranged = True
    _state.is_worker = True


def run() -> None:
    """Run all steps. An error or a Ctrl-C in one of them fails the program."""
    _state.has_begun = True
    for step in Step:
        for action in _state.actions.pop(step, []):
            try:
                action()
            except KeyboardInterrupt:
                fail("Ctrl-C has interrupted its end", 128 + signal.SIGINT)
            except SystemExit as request:
                code = program.convert_error_to_exit_code(request)
                fail("a signal has interrupted its end", code or 1)
            except Exception as error:
                logger.exception("the step %s of the program's end has failed", step.name)
                fail(f"its end has raised {error!r}")


def has_begun() -> bool:
    """Return whether the program has ended, and the steps run or have run."""
    return _state.has_begun


def watch_stop(get_deadline: Callable[[], float | None]) -> None:
    """Learn of a stop from a function that returns None, or by when the waits must be over."""
    _state.get_stop_deadline = get_deadline


def stop_watching() -> None:
    """Keep what `watch_stop` says now, and drop its function, which may refer to a whole job."""
    deadline = _state.get_stop_deadline()
    _state.get_stop_deadline = lambda: deadline


def show_waits_with(show: Callable[[str], None] | None) -> None:
    """Have `show` told what a long wait is for, and "" after it, where no agent sees the wait."""
    _state.show_wait = show


def is_stopped() -> bool:
    """Return whether this process has been asked to stop."""
    return _state.get_stop_deadline() is not None


def note_services_stopped() -> None:
    """Record that the job stops all its services, of which this process is one."""
    _state.are_services_stopped = True


def note_drain() -> None:
    """Record that this service has begun to drain, so that its next stop is the job's end."""
    _state.has_drained = True


def has_drained() -> bool:
    """Return whether `note_drain` has been called."""
    return _state.has_drained


def are_services_stopped() -> bool:
    """Return whether the job's end is stopping this service, and perhaps its callees as well."""
    return _state.are_services_stopped or (_state.has_drained and is_stopped())


def finish_work() -> bool:
    """Finish what the program has handed to a job that it leaves before its own end.

    Return whether nothing was lost. The actions stay, and may be called again for the next job.
    """
    earlier_failure_count = len(_state.failures)
    _state.is_leaving_early = not _state.has_begun
    try:
        for step in (Step.CANCEL, Step.FINISH_WORK, Step.HAND_OVER_ITEMS):
            for action in _state.actions.get(step, []).copy():
                action()
    finally:
        _state.is_leaving_early = False
    return len(_state.failures) == earlier_failure_count


# -- waiting for work --------------------------------------------------------------------------


def wait_for(
    list_outstanding: Callable[[], Sequence[Outstanding]],
    stall_limit_s: float,
    *,
    is_fixed: bool = False,
    show: Callable[[str], None] | None = None,
) -> Sequence[Outstanding]:
    """Wait until no work is outstanding, or none has advanced for so long. Return what is left.

    Work advances when its total amount reaches a new low, or when a `progress` changes. So a
    program whose threads replace each finished call with a new one still ends. With `is_fixed`, the
    limit counts from now. After a stop, only owed work is waited for, and only until its deadline.
    `show` takes the place of the function of `show_waits_with`.
    """
    left = list_outstanding()
    if not left:
        return left
    lowest_amount = _sum_amounts(left)
    advanced_at = time.monotonic()
    interval_s = _FIRST_POLL_INTERVAL_S
    # Only a worker gets hang reports. Any other program has to say what holds it up.
    needs_notice = not _state.is_worker

    def list_awaited() -> list[OpenWait]:
        return [
            OpenWait(work.kind, f"{work.what}, at the program's end", work.on, count=work.amount)
            for work in left
        ]

    with Wait(list_awaited), _show_long_wait(show or _state.show_wait) as show_if_due:
        while _is_any_awaited(left, time.monotonic() - advanced_at, stall_limit_s, is_fixed):
            time.sleep(interval_s)
            interval_s = min(2 * interval_s, _MAX_POLL_INTERVAL_S)
            earlier_progress = {work.what: work.progress for work in left}
            left = list_outstanding()
            show_if_due(left)
            amount = _sum_amounts(left)
            has_new_progress = any(
                work.progress != earlier_progress.get(work.what, work.progress) for work in left
            )
            if (amount < lowest_amount or has_new_progress) and not is_fixed:
                lowest_amount = min(amount, lowest_amount)
                advanced_at = time.monotonic()
            elif needs_notice and left and time.monotonic() - advanced_at > LONG_WAIT_S:
                needs_notice = False
                is_endless = not is_fixed and any(work.patience == math.inf for work in left)
                limit = "" if is_endless else f"up to {stall_limit_s:g} s "
                logger.warning("waiting %sfor %s", limit, describe(left))
    return left


@contextmanager
def _show_long_wait(
    show: Callable[[str], None] | None,
) -> Iterator[Callable[[Sequence[Outstanding]], None]]:
    """Yield a function that passes the work that is left on to `show`, at intervals."""
    due_at = time.monotonic() + _SHOW_INTERVAL_S
    has_shown = False

    def show_if_due(left: Sequence[Outstanding]) -> None:
        nonlocal due_at, has_shown
        if show is not None and left and time.monotonic() >= due_at:
            due_at = time.monotonic() + _SHOW_INTERVAL_S
            has_shown = True
            show(describe(left))

    try:
        yield show_if_due
    finally:
        if show is not None and has_shown:
            show("")


def _is_any_awaited(
    left: Sequence[Outstanding], stalled_s: float, stall_limit_s: float, is_fixed: bool
) -> bool:
    """Return whether some of the work that is left is still waited for."""
    awaited = [work for work in left if work.is_owed or not is_stopped()]
    if not awaited:
        return False
    patience = 1.0 if is_fixed else max(work.patience for work in awaited)
    return may_wait(stalled_s, patience * stall_limit_s)


def may_wait(stalled_s: float, stall_limit_s: float) -> bool:
    """Return whether a wait goes on whose work has not advanced for `stalled_s` seconds."""
    stop_deadline = _state.get_stop_deadline()
    if stop_deadline is None:
        return stalled_s < stall_limit_s
    return stalled_s < stall_limit_s and time.monotonic() < stop_deadline - _EXIT_MARGIN_S


def finish(list_outstanding: Callable[[], Sequence[Outstanding]], stall_limit_s: float) -> None:
    """Do `wait_for`, and fail the program for the work that is owed and left.

    A stop is meant to end what runs, so what it cuts off is only logged.
    """
    left = wait_for(list_outstanding, stall_limit_s)
    lost = [work for work in left if work.is_owed]
    if is_stopped():
        if lost:
            logger.warning("the stop has cut off %s", describe(lost))
        return
    loss = judge_stalled_work(left, stall_limit_s)
    if loss:
        fail(loss)


def judge_stalled_work(left: Sequence[Outstanding], stall_limit_s: float) -> str:
    """Return why the work that `wait_for` has left is a failure, or "" if none of it is owed."""
    lost = [work for work in left if work.is_owed]
    when = f"after {stall_limit_s:g} s without progress (--drain-timeout)"
    if lost:
        return f"the program's end has cut off {explain_loss(lost, when)}"
    if any(work.remedy for work in left):
        logger.warning("the program's end has cut off %s", explain_loss(left, when))
    return ""


def explain_loss(works: Sequence[Outstanding], when: str) -> str:
    """Name the work that was cut off, and say what to write."""
    remedies = dict.fromkeys(work.remedy for work in works if work.remedy)
    loss = f"{describe(works)} {when}"
    return f"{loss}: {'; '.join(remedies)}" if remedies else loss


def describe(works: Sequence[Outstanding]) -> str:
    """Name the work, with its amounts."""
    names = [f"{work.amount} of the {work.what}" for work in works]
    return join_names(names, _MAX_NAMES_IN_MESSAGE)


def _sum_amounts(works: Sequence[Outstanding]) -> int:
    return sum(work.amount for work in works)


# -- the exit code -----------------------------------------------------------------------------


def fail(reason: str, exit_code: int = 1) -> None:
    """Make the program exit with `exit_code` instead of 0, for a failure that no caller can get.

    Any thread may call this, at any time. `reason` follows the words "this program exits with 1:".
    The lowest code counts, so that a signal does not hide a loss.
    """
    _state.failures.setdefault(reason, exit_code)
    arrange()
    if _state.has_exit_handler_run:
        _exit_if_failed()


def find_exit_code() -> int | None:
    """Return, during the steps, the code with which the process would exit now.

    It is None if the program has raised a `SystemExit` whose code cannot be seen.
    """
    if _state.is_leaving_early:
        return 0  # The traces of an exit may be those of an earlier error, as in a notebook.
    own_code = program.find_exit_code()
    if own_code:
        return own_code
    return min(_collect_failures().values(), default=own_code)


def get_failure() -> LostWorkError | None:
    """Return as one error why a program that has ended must not exit with 0, or None."""
    failures = _collect_failures()
    return LostWorkError("; ".join(failures)) if failures else None


def _collect_failures() -> dict[str, int]:
    return dict.fromkeys(program.list_ignored_failures(), 1) | _state.failures


def _run_at_exit(state: _EndState) -> None:
    if state is not _state:
        return  # A forked child has inherited this handler.
    run()
    state.has_exit_handler_run = True
    _exit_if_failed()


def _exit_if_failed() -> None:
    """Change the exit code of a process that has failed, and would exit with 0."""
    exit_code = find_exit_code()
    if exit_code and not program.find_exit_code():
        logger.error("this program exits with %d: %s", exit_code, get_failure())
        program.override_exit_code(exit_code)
