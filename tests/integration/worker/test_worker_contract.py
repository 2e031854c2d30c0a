"""Every way to make a worker gives it the same surroundings, restarts it and stops it.

One job (`worker_contract_program.py`) tries all ways. Before each, the program changes its
variables, its working directory and its `sys.path`. It changes them again before the restart.
"""

import json
import os
import subprocess
import sys

import pytest

from tests.support.job import ROOT

WAYS = [
    "role",
    "added role",
    "role added by a worker",
    "temporary role",
    "worker group",
    "pipeline stage",
    "Ray actor",
]

pytestmark = pytest.mark.parametrize("way", WAYS)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("contract")


@pytest.fixture(scope="module")
def seen(folder):
    """Run the job, and return what it has seen of each way."""
    env = os.environ | {"HOME": str(folder), "TMPDIR": str(folder), "PYTHONPATH": str(ROOT)}
    env.pop("CUDA_VISIBLE_DEVICES", None)
    command = [sys.executable, "-m", "tests.integration.worker.worker_contract_program"]
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=170)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads((folder / "seen.json").read_text())


@pytest.fixture
def workers(seen, way):
    """Return the reports of the two first workers, and of the restarted one."""
    return [*seen[way]["first"], seen[way]["restarted"]]


def test_the_variables_are_those_of_the_program_when_it_made_the_worker(workers, way):
    suffix = way.replace(" ", "_")
    for worker in workers:
        assert worker["env"]["CHANGED"] == way
        assert worker["env"][f"NEW_{suffix}"] == way
        assert f"OLD_{suffix}" not in worker["env"]


def test_so_are_the_working_directory_and_the_import_path(workers, way, folder):
    for worker in workers:
        assert worker["cwd"] == str(folder / way)
        assert str(folder / way / "library") in worker["path"]


def test_the_python_is_that_of_the_job(workers):
    for worker in workers:
        assert worker["python"] == sys.executable
        assert "OF_WRAPPER" not in worker["env"]


def test_a_host_that_is_kept_for_another_role_is_not_used(workers):
    assert [worker["env"]["RUNTIME_HOST"] for worker in workers] == ["open"] * 3


def test_each_worker_has_a_gpu_of_its_own(seen, way):
    masks = [worker["env"]["CUDA_VISIBLE_DEVICES"] for worker in seen[way]["first"]]
    assert sorted(masks) == ["0", "1"]


def test_the_ranks_are_counted_within_the_role(seen, way):
    envs = [worker["env"] for worker in seen[way]["first"]]
    ranks = {(env.get("RANK"), env.get("WORLD_SIZE")) for env in envs}
    # As in Ray, an actor has no rank unless its program gives it one.
    assert ranks == ({(None, None)} if way == "Ray actor" else {("0", "2"), ("1", "2")})


def test_a_killed_worker_restarts_in_its_place(seen, way):
    killed = seen[way]["first"][0]["env"]
    restarted = seen[way]["restarted"]["env"]
    for name in ("RUNTIME_ACTOR", "RANK", "CUDA_VISIBLE_DEVICES"):
        assert restarted.get(name) == killed.get(name)
    assert (killed["RUNTIME_INCARNATION"], restarted["RUNTIME_INCARNATION"]) == ("0", "1")


def test_a_stop_ends_the_processes(seen, way):
    assert seen[way]["are_gone"]
