"""Run one job with all features under faults, and check its history. See tests/soak."""

import pytest

from tests.soak.checks import CHECKS
from tests.soak.schedule import parse_schedule
from tests.soak.soak import Setup, play

pytestmark = pytest.mark.timeout(900)

# Each host has its own home, and a spare replaces the master's.
WITH_SPARE = Setup(
    seed=8,
    schedule=parse_schedule(
        "pair:master:3.5+freeze-long:master:16.4,"
        "steps-full:rollout-3:6.9+slow-death:trainer-1:5,"
        "power:master:14.1+slow-write:trainer-1:13"
    ),
)


def test_every_promise_holds_under_faults(tmp_path):
    outcome = play(WITH_SPARE, tmp_path)
    assert not outcome.violations, outcome.describe()
    # A fault misses a host that the one before it has just switched off.
    hit_count = sum(fault.has_hit for fault in outcome.faults)
    assert hit_count >= sum(map(len, WITH_SPARE.schedule)) - 1, outcome.describe()


def test_every_check_fires_on_a_job_that_is_wrong_on_purpose(tmp_path):
    setup = Setup(seed=1, is_broken=True, schedule=parse_schedule("clock:host2:0"))
    outcome = play(setup, tmp_path)
    fired = {violation.promise for violation in outcome.violations}
    assert fired == {*CHECKS, "no hang"}, outcome.describe()
