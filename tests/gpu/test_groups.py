"""Worker groups on GPUs: the device of each worker, their process group, and their reservations."""

from pathlib import Path

import pytest

from tests.support.gpus import choose_gpu_count, export_standin, need_standin

PROGRAM = Path(__file__).with_name("group_checks.py")


@pytest.fixture
def run(shell):
    def run(gpu_count, *checks, launcher="python"):
        command = f"PYTHONPATH=$PYTHONPATH:$PWD {launcher} {PROGRAM} {' '.join(checks)}"
        return shell(export_standin(gpu_count) + command, timeout=400)

    return run


def test_workers_are_on_their_gpus_and_a_change_of_gpu_is_named_once(run, write):
    write("asks_cuda.py", "import torch\ntorch.cuda.is_available()\nclass Argument: pass")
    output = run(
        choose_gpu_count(4),
        "check_each_worker_is_on_the_gpu_of_its_bundle",
        "check_accelerate_trains_where_devices_go_by_rank",
        "check_a_group_on_one_gpu",
    )
    assert output.count("from its own GPU, cuda:0, to cuda:1") == 1, output


def test_a_group_whose_connect_hangs_says_what_to_check(run):
    need_standin("whose NCCL can be told to hang")
    run(2, "check_a_connect_that_hangs")


def test_clusters_and_roles_share_gpus_by_fractions_and_wait_for_room(run):
    run(2, "check_fractions_and_waiting_for_room")


def test_a_restarted_driver_gets_the_gpus_of_its_old_group(run):
    launcher = "python -m runtime.launch -n 1 --max-restarts 1 --preload torch"
    output = run(2, "check_a_restart_of_the_driver", launcher=launcher)
    assert "attempt 0 [0, 1]" in output
    assert "attempt 1 [0, 1]" in output
