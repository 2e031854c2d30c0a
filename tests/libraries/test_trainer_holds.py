"""Trainer with `hold_steps`, in a job that restarts. The checks are in `trainer_holds.py`."""

import pytest

from tests.libraries.launching import LAUNCH_TIMEOUT_S, RESTARTING_LAUNCHER, SHARE_IMPORTS, run


@pytest.mark.timeout(LAUNCH_TIMEOUT_S + 100)
def test_trainings_that_fail_go_on_from_held_steps_bit_for_bit(shell):
    run(shell, RESTARTING_LAUNCHER, "trainer_holds.check_on_cpus")
    run(shell, f"peer-runtime launch -n 1 {SHARE_IMPORTS}", "trainer_holds.check_on_fewer_ranks")
