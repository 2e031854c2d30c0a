"""How an agent words the kill of a worker whose call is overdue."""

import re
from dataclasses import replace

from runtime.agent.supervision.time_limits import describe_overdue_call
from runtime.diagnosis.worker_state import StackFrame, ThreadStack
from runtime.processes.limited_calls import LimitedCall

CALL = LimitedCall("step", 3.0, thread_id=7, thread_ident=70, started_at=0.0)
OVERRUN = "step() ran longer than its kill_after of 3 s"


def make_stack(thread_id, line, holds_gil=False):
    frames = (
        StackFrame(re.__file__, 166, "match"),
        StackFrame("/job/tools.py", line, "parse"),
        StackFrame("/job/tools.py", 99, "step"),
    )
    return ThreadStack(str(thread_id), frames, holds_gil=holds_gil)


def test_the_cause_has_the_innermost_line_of_the_user_in_the_thread_of_the_call():
    stacks = [make_stack(6, 5), make_stack(7, 12, holds_gil=True), make_stack(8, 20)]
    assert describe_overdue_call(CALL, stacks, "tools:Tool") == f"{OVERRUN}, at tools.py:12"


def test_the_cause_names_another_thread_that_holds_the_gil():
    stacks = [make_stack(6, 5, holds_gil=True), make_stack(7, 12)]
    cause = describe_overdue_call(CALL, stacks, "tools:Tool")
    assert cause == f"{OVERRUN}, at tools.py:12, while another thread was busy at tools.py:5"


def test_the_thread_of_the_call_is_found_among_the_stacks_of_the_watcher():
    other = replace(make_stack(6, 5), name="MainThread", thread=60)
    own = replace(make_stack(7, 12), name="handler", thread=70)
    assert describe_overdue_call(CALL, [own, other], "tools:Tool") == f"{OVERRUN}, at tools.py:12"


def test_a_frozen_worker_has_no_line():
    assert describe_overdue_call(CALL, [], "tools:Tool") == OVERRUN
