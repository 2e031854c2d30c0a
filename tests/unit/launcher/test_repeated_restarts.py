"""The restarts of a service are thinned out, and no others."""

from runtime.control.failures import Death
from runtime.control.membership.events import ActorsRestarting
from runtime.launcher.repeated_restarts import RestartLines


def show(lines, now, cause="SIGSEGV", is_routine=True):
    """Return the line that the screen gets for a restart, or None."""
    death = Death("tool-0", "tool", 0, signal=9, cause=cause)
    restart = ActorsRestarting("tool", ["tool-0"], ["h"], 1, 10, death, is_routine=is_routine)
    text, is_repeat = lines.describe(restart, now)
    return None if is_repeat else text


def test_a_cause_gets_three_lines_and_then_one_a_minute():
    lines = RestartLines()
    shown = {now: text for now in range(130) if (text := show(lines, now, f"at {now} MiB"))}
    assert list(shown) == [0, 1, 2, 62, 122]
    assert shown[0] == "tool-0 failed (at 0 MiB): restarting tool-0"
    assert "(123 times in tool so far" in shown[122]
    assert show(lines, 130, "another cause")


def test_restarts_that_are_counted_towards_a_limit_are_all_shown():
    lines = RestartLines()
    assert all(show(lines, 0, is_routine=False).endswith("attempt 1 of 10") for _ in range(10))
