"""Play the first few schedules of each simulation, so that the quick tests check their rules too.

`tests/sim` plays many more.
"""

import pytest

from tests.sim import job, test_held_steps, test_temporary_roles, test_weight_updates

SIMULATIONS = {
    "jobs": (job.play, 24),
    "saves": (test_held_steps.play, 8),
    "temporary roles": (test_temporary_roles.play, 8),
    "weights": (test_weight_updates.simulate, 8),
}


@pytest.mark.parametrize("name", SIMULATIONS)
def test_the_first_schedules_break_no_rule(name):
    play, count = SIMULATIONS[name]
    for seed in range(count):
        play(seed)
