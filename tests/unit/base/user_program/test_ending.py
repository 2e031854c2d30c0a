"""The steps of a program's end, its wait for work, and its exit code."""

from types import SimpleNamespace

import pytest

from runtime.base import waits
from runtime.base.user_program import ending, program
from runtime.base.user_program.ending import Outstanding, Step


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Give `ending` a clock that only its own sleep advances, in a program that has returned."""
    clock = SimpleNamespace(now=0.0)
    clock.monotonic = lambda: clock.now
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr(ending, "time", clock)
    monkeypatch.setattr(program, "_exit_state", program._ExitState(code=0))
    return clock


def test_the_steps_run_once_in_their_order_and_also_after_an_error():
    ran = []
    for step in reversed(Step):
        ending.add(step, lambda step=step: ran.append(step))
    ending.add(Step.CANCEL, lambda: 1 / 0)
    ending.run()
    ending.run()
    assert ran == list(Step)
    assert ending.find_exit_code() == 1


def test_a_loss_outranks_a_stop_and_the_programs_own_code_outranks_both():
    ending.fail("a signal", 143)
    assert ending.find_exit_code() == 143
    ending.fail("a loss")
    assert ending.find_exit_code() == 1
    program.set_exit_code(3)
    assert ending.find_exit_code() == 3


def count_down(now):
    return [Outstanding("rows", 20 - int(now // 50))] if now < 1000 else []


@pytest.mark.parametrize(
    ("list_at", "seconds", "code"),
    [
        (lambda now: [], 0, 0),
        (count_down, 1000, 0),
        (lambda now: [Outstanding("rows", 1, progress=min(now, 500) // 50)], 560, 1),
        (lambda now: [Outstanding("rows", 4 + int(now) % 2)], 60, 1),
        (lambda now: [Outstanding("rows", 1, is_owed=False)], 60, 0),
        (lambda now: [Outstanding("rows", 1, is_owed=False, patience=0.25)], 15, 0),
    ],
    ids=["nothing", "slow", "stalls late", "is refilled", "not owed", "given up"],
)
def test_work_is_waited_for_while_it_advances(clock, list_at, seconds, code):
    ending.finish(lambda: list_at(clock.now), 60)
    assert (round(clock.now), ending.find_exit_code()) == (seconds, code)
    assert not code or "4 of the rows" in str(ending.get_failure()).replace("1 of", "4 of")


def test_a_stop_ends_the_wait_before_its_deadline_and_fails_nobody(clock, caplog):
    ending.promise_to_run()
    ending.watch_stop(lambda: 130 if clock.now > 100 else None)
    ending.finish(lambda: count_down(clock.now), 60)
    assert (round(clock.now), ending.find_exit_code()) == (128, 0)
    assert caplog.messages == ["the stop has cut off 18 of the rows"]


def test_a_program_that_is_no_worker_says_what_holds_it_up(caplog):
    ending.wait_for(lambda: [Outstanding("rows", 3)], 60)
    assert caplog.messages == ["waiting up to 60 s for 3 of the rows"]


@pytest.mark.parametrize(("limit_s", "texts"), [(1, []), (5, ["3 of the rows"] * 2 + [""])])
def test_only_a_long_wait_is_shown_and_then_withdrawn(limit_s, texts):
    shown = []
    ending.show_waits_with(shown.append)
    ending.wait_for(lambda: [Outstanding("rows", 3)], limit_s)
    assert shown == texts


def test_the_wait_is_registered(clock):
    seen = set()

    def list_outstanding():
        seen.update(wait.what for wait in waits.list_open_waits())
        return count_down(clock.now)

    ending.wait_for(list_outstanding, 1)
    assert "rows, at the program's end" in seen
