"""Play the first few schedules of each simulation, so that the quick tests check their rules too.

`tests/sim` plays many more.
"""

import pytest

from tests.sim import held_steps, job, temporary_roles, weight_updates

SIMULATIONS = {
    "jobs": (job.play, 24),
    "saves": (held_steps.play, 8),
    "temporary roles": (temporary_roles.play, 8),
    "weights": (weight_updates.simulate, 8),
}


@pytest.mark.parametrize("name", SIMULATIONS)
def test_the_first_schedules_break_no_rule(name):
    play, count = SIMULATIONS[name]
    for seed in range(count):
        play(seed)
