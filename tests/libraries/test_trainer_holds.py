"""Trainer with `hold_steps`, in a job that restarts. The checks are in `trainer_holds.py`."""

import pytest

from tests.libraries.test_trainers import LAUNCH_TIMEOUT_S, SHARE_IMPORTS, run

RESTARTING_LAUNCHER = f"peer-runtime launch -n 2 --max-restarts 2 {SHARE_IMPORTS}"


@pytest.mark.timeout(LAUNCH_TIMEOUT_S + 100)
def test_trainings_that_fail_go_on_from_held_steps_bit_for_bit(shell):
    run(shell, RESTARTING_LAUNCHER, "trainer_holds.check_on_cpus")
    run(shell, f"peer-runtime launch -n 1 {SHARE_IMPORTS}", "trainer_holds.check_on_fewer_ranks")
