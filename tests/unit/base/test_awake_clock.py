"""A pause of the process counts towards no deadline."""

import pytest

from runtime.base.awake_clock import AwakeClock, split_timeout


def test_a_pause_counts_as_one_interval_and_is_reported():
    pauses = []
    clock = AwakeClock(1.0, on_pause=pauses.append)
    assert [clock.tick(now) for now in (0, 1, 4, 64, 65)] == [0, 1, 4, 5, 6]
    assert pauses == [60]


@pytest.mark.parametrize(("start", "end", "awake_s"), [(0, 63, 3), (30, 63, 1), (30, 40, 0)])
def test_a_measurement_leaves_out_its_share_of_a_pause(start, end, awake_s):
    clock = AwakeClock(1.0)
    for now in (0, 2, 62, 63):
        clock.tick(now)
    assert clock.measure(start, end) == awake_s


@pytest.mark.parametrize("seconds", [0, 0.3, 10, 600])
@pytest.mark.parametrize("pause_s", [0, 3600])
def test_the_steps_add_up_to_the_timeout_even_with_a_pause_in_each(seconds, pause_s):
    times = [100.0]
    steps = []
    for step_s in split_timeout(seconds, lambda: times[-1]):
        steps.append(step_s)
        times.append(times[-1] + step_s + pause_s)
    assert sum(steps) == pytest.approx(seconds)
    assert max(steps) <= 1
