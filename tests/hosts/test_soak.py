"""Run one job with all features under faults, and check its history. See tests/soak."""

import pytest

from tests.soak.checks import CHECKS
from tests.soak.schedule import parse_schedule
from tests.soak.soak import Setup, play

pytestmark = pytest.mark.timeout(900)

# The hosts share a home, the trainer shrinks, and the job ends during the last fault.
SHRINKING = Setup(
    seed=3,
    schedule=parse_schedule(
        "home-full:host3:5.9+clock:trainer-0:0,delay:buffer-0:8.2+power:host2:8.4,"
        "split:master:14.2,clock:host4:0"
    ),
)
# Each host has its own home, and a spare replaces the master's.
WITH_SPARE = Setup(
    seed=8,
    schedule=parse_schedule(
        "pair:master:3.5+freeze-long:master:16.4,"
        "steps-full:rollout-3:6.9+slow-death:trainer-1:5,"
        "power:master:14.1+slow-write:trainer-1:13"
    ),
)


@pytest.mark.parametrize("setup", [SHRINKING, WITH_SPARE], ids=["shrinking", "with a spare"])
def test_every_promise_holds_under_faults(setup, tmp_path):
    outcome = play(setup, tmp_path)
    assert not outcome.violations, outcome.describe()
    # A fault misses a host that the one before it has just switched off.
    hit_count = sum(fault.has_hit for fault in outcome.faults)
    assert hit_count >= sum(map(len, setup.schedule)) - 1, outcome.describe()


def test_every_check_fires_on_a_job_that_is_wrong_on_purpose(tmp_path):
    setup = Setup(seed=1, is_broken=True, schedule=parse_schedule("clock:host2:0"))
    outcome = play(setup, tmp_path)
    fired = {violation.promise for violation in outcome.violations}
    assert fired == {*CHECKS, "no hang"}, outcome.describe()
