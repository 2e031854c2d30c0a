"""Test side groups and `TensorGroup` on gloo, in real processes. The programs hold the checks."""

from tests.support.group_jobs import PROGRAMS, run_side_group_checks, run_tensor_group_checks


def test_side_groups_move_rounds_and_survive_their_members(write, launch):
    run_side_group_checks(write, launch, env={})


def test_tensor_groups_move_tensors_between_roles(write, launch):
    run_tensor_group_checks(write, launch, env={})


def test_a_thread_that_is_left_in_gloo_does_not_spoil_the_exit(shell):
    output = shell(f"""
        unset PYTHON_COLLECT_RARELY  # The interpreter must be taken apart in full.
        torchrun --standalone --nproc-per-node 2 {PROGRAMS / "ordinary_exit.py"}
    """)
    assert output.count("at the end") == 2
    assert "terminate called" not in output
