"""DeepSpeed on stand-in GPUs, in a job that restarts. The checks are in `zero_holds.py`."""

import shlex

import pytest

from tests.libraries.launching import LAUNCH_TIMEOUT_S, RESTARTING_LAUNCHER, run
from tests.support.gpus import export_standin
from tests.support.large_trainers import install_large_trainers

# The first engine of each process would import this, and with it torch's inductor.
SHARED_MODULE = "deepspeed.runtime.zero.muon.muon_optimizer"


@pytest.mark.timeout(LAUNCH_TIMEOUT_S + 400)
def test_zero_goes_on_from_held_steps_bit_for_bit_in_a_loop_and_in_trl(shell):
    add_deepspeed = f"PYTHONPATH+=:{shlex.quote(str(install_large_trainers()))}\n"
    launcher = f"{RESTARTING_LAUNCHER} --preload={SHARED_MODULE}"
    run(shell, export_standin(2) + add_deepspeed + launcher, "zero_holds.check_on_gpus")
