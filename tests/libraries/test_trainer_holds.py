"""Trainer with `hold_steps`, in a job that restarts. The checks are in `trainer_holds.py`."""

import pytest

from tests.libraries.test_trainers import LAUNCH_TIMEOUT_S, SHARE_IMPORTS, run

# Otherwise each rank would import these again at each restart.
SHARE_TRL = f"{SHARE_IMPORTS},trl.trainer.sft_trainer,trl.trainer.grpo_trainer"
RESTARTING_LAUNCHER = f"peer-runtime launch -n 2 --max-restarts 2 {SHARE_TRL}"


@pytest.mark.timeout(LAUNCH_TIMEOUT_S + 100)
def test_trainings_that_fail_go_on_from_held_steps_bit_for_bit(shell):
    run(shell, RESTARTING_LAUNCHER, "trainer_holds.check_on_cpus")
