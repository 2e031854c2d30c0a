"""Which step a process is in. The cases are modelled on Slurm 22.05, which tests/hosts runs."""

import pytest

from runtime.base import ranks, slurm_env
from runtime.worker.torchrun_env import find_external_rank

SESSION = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_TASKS": "2",
    "SLURM_STEP_NODELIST": "head,gpu[01-02]",
    "SLURMD_NODENAME": "gpu02",
    "SLURM_PROCID": "0",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "0",
    "SLURM_TASK_PID": "20",
    "SLURM_PTY_PORT": "4000",
}


@pytest.fixture
def start_task(tmp_path, monkeypatch):
    """Return a function that writes /proc for a daemon, its task, a child of that, and us."""

    def start(command, child="make", step="7.0", stdin="/dev/pts/0", cgroup=""):
        processes = [
            ("10", "1", f"slurmstepd: [{step}]"),
            ("20", "10", command.replace(" ", "\0")),
            ("30", "20", child),
            ("self", "30", "python"),
        ]
        for pid, parent, line in processes:
            folder = tmp_path / pid
            (folder / "fd").mkdir(parents=True)
            (folder / "fd/0").symlink_to(stdin)
            (folder / "status").write_text(f"Name:\tx\nPPid:\t{parent}\n")
            (folder / "cmdline").write_text(f"{line}\0")
            (folder / "environ").write_text("A=1\0SLURM_JOB_ID=7\0")
            (folder / "cgroup").write_text(cgroup)

    monkeypatch.setattr(slurm_env, "_PROC_FOLDER", str(tmp_path))
    slurm_env._inspect_task.cache_clear()
    yield start
    slurm_env._inspect_task.cache_clear()


@pytest.mark.parametrize(
    ("command", "child", "count"),
    [
        ("/bin/bash", "make", 1),
        ("-zsh", "make", 1),
        ("bash --rcfile mine -i", "make", 1),
        ("apptainer shell image.sif", "bash", 1),
        ("python train.py", "python", 2),
        ("bash train.sh", "make", 2),
        ("bash -ic make", "make", 2),
    ],
)
def test_only_a_typed_command_runs_alone(start_task, monkeypatch, command, child, count):
    start_task(command, child)
    for name, value in SESSION.items():
        monkeypatch.setenv(name, value)
    assert ranks.get_world_size() == ranks.count_launched_ranks() == count
    assert find_external_rank(SESSION).world_size == count
    assert slurm_env.list_inherited_variables(SESSION) == []


@pytest.mark.parametrize("sign", [{"step": "7.batch"}, {"cgroup": "0::/job_7/step_batch/user"}])
def test_a_batch_script_is_in_no_step(start_task, sign):
    start_task("bash slurm_script", **sign)
    assert find_external_rank(SESSION) is None
    inherited = ["SLURM_STEP_ID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_NODELIST", "SLURM_PTY_PORT"]
    assert slurm_env.list_inherited_variables(SESSION) == inherited


def test_a_hidden_task_is_trusted_unless_its_step_lacks_our_node(start_task):
    assert slurm_env.find_own_step(SESSION).rank_count == 2
    assert slurm_env.find_own_step(SESSION | {"SLURMD_NODENAME": "gpu03"}).rank_count is None


def test_salloc_leaves_the_task_in_which_it_runs(start_task):
    start_task("bash")
    env = SESSION | {"SLURM_JOB_ID": "8"}
    assert find_external_rank(env) is None
    assert "SLURMD_NODENAME" in slurm_env.list_inherited_variables(env)


def test_an_inner_step_has_all_its_tasks_and_no_terminal(start_task):
    start_task("bash", stdin="pipe:[1]")
    assert slurm_env.find_own_step(SESSION).rank_count == 2
    assert slurm_env.list_inherited_variables(SESSION) == ["SLURM_PTY_PORT"]
