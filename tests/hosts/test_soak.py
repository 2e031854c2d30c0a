"""Run one job with all features under random faults, and check its history. See tests/soak."""

import pytest

from tests.soak.checks import CHECKS
from tests.soak.schedule import parse_schedule
from tests.soak.soak import Setup, play

pytestmark = pytest.mark.timeout(900)


@pytest.mark.parametrize("seed", [3, 8])
def test_every_promise_holds_under_random_faults(seed, tmp_path):
    outcome = play(Setup(seed), tmp_path)
    assert not outcome.violations, outcome.describe()
    assert sum(fault.has_hit for fault in outcome.faults) >= 5, outcome.describe()


def test_every_check_fires_on_a_job_that_is_wrong_on_purpose(tmp_path):
    setup = Setup(seed=1, is_broken=True, schedule=parse_schedule("clock:host2:0"))
    outcome = play(setup, tmp_path)
    fired = {violation.promise for violation in outcome.violations}
    assert fired == {*CHECKS, "no hang"}, outcome.describe()
