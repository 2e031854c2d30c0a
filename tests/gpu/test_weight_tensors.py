"""Finding and packing the weights of real models on GPUs. The checks are in the program."""

from pathlib import Path

import pytest

from tests.support.gpus import standin_env

PROGRAM = Path(__file__).with_name("weight_tensors_program.py")
SHARE_IMPORTS = "--preload=tests.support.without_torchao,peft,pytest"


@pytest.mark.timeout(300)
def test_written_weights_reach_the_next_forward_of_sharded_and_wrapped_models(launch):
    job = launch(SHARE_IMPORTS, "--nproc-per-node", "2", PROGRAM, env=standin_env(2))
    assert job.wait(280) == 0, job.describe()
