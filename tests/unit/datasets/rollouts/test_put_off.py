"""How long the end of a loop waits for an outage, and how often it tries a prompt once more."""

import pytest

from runtime.datasets.rollouts.failure_rates import FailureRates
from runtime.datasets.rollouts.put_off import PutOffPrompts


@pytest.mark.parametrize(
    ("failing_count", "expected_bad", "waits"), [(5, 0, True), (5, 5, False), (9, 5, True)]
)
def test_the_bad_prompts_of_the_previous_loop_are_no_sign_of_an_outage(
    failing_count, expected_bad, waits
):
    put_off = PutOffPrompts([], first_window_end=10)
    put_off.expected_bad = expected_bad
    for position in range(20, 20 + failing_count):
        put_off.extend_wait(position, [], now=0.0, call_s=60.0)
    assert put_off.is_waiting(now=1.0) == waits


def test_the_last_tries_are_few_if_few_calls_fail_by_chance():
    rates = FailureRates()
    for index in range(200):
        rates.record_result(failures=int(index % 50 == 0), strikes=0)
    assert rates.count_last_tries() == 2
