"""Test what the samples of a CPU clock say about a thread, in fake time."""

import pytest

from runtime.weights.receive.thread_clocks import ClockHistory, ClockSample, Patience

PATIENCE = Patience(blocked_s=5, polling_s=20)


@pytest.mark.parametrize(
    ("read_clock", "expected_s"),
    [
        pytest.param(lambda at: ClockSample(at, 1), 5, id="at a lock"),
        pytest.param(lambda at: ClockSample(at, min(at, 30)), 35, id="at a lock after work"),
        pytest.param(lambda at: ClockSample(at, at / 100), 20, id="polls"),
        pytest.param(lambda at: ClockSample(at, at / 100, at / 2), 20, id="polls under load"),
        pytest.param(lambda at: ClockSample(at, at / 2), None, id="computes"),
        pytest.param(lambda at: ClockSample(at, at / 100, at * 0.98), None, id="gets little time"),
        pytest.param(lambda at: ClockSample(at, 1, is_asleep=False), None, id="gets no core"),
        pytest.param(lambda at: ClockSample(at, max(at / 100, at - 19.6)), None, id="begins late"),
    ],
)
def test_an_update_gives_up_only_on_a_thread_that_waits(read_clock, expected_s):
    history = ClockHistory(read_clock(0))
    given_up_at = None
    for second in range(1, 100):
        history.add(read_clock(second), PATIENCE.blocked_s)
        if history.is_blocked(PATIENCE) or history.is_polling(PATIENCE):
            given_up_at = second
            break
    assert given_up_at == expected_s
