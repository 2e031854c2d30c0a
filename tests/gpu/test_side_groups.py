"""Test side groups and `TensorGroup` on the stand-in's NCCL. The programs hold the checks."""

import os

from tests.support.gpus import ROOT, standin_env
from tests.support.group_jobs import run_side_group_checks, run_tensor_group_checks


def test_side_groups_move_rounds_and_survive_their_members(write, launch):
    run_side_group_checks(write, launch, env=gpu_env(3))


def gpu_env(count):
    variables = standin_env(count)
    variables["PYTHONPATH"] += os.pathsep + str(ROOT)
    return variables | {"TEST_DEVICE": "cuda"}


def test_tensor_groups_move_tensors_between_roles(write, launch):
    run_tensor_group_checks(write, launch, env=gpu_env(3))
