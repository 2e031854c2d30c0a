"""A job saves however Slurm ends it, and the recipes put it back into the queue."""

import re

import pytest

from tests.support.job import ROOT
from tests.support.stopping_script import GANG, LOOP, PRELUDE
from tests.support.testbed.slurm import cluster, testbed
from tests.support.testbed.slurm_programs import SAVE_AND_RESUME
from tests.support.testbed.waiting import wait_for

__all__ = ["cluster", "testbed"]

RECIPES = ROOT / "examples" / "clusters"
ONE_NODE = "-N1 -w host2 --gpus-per-node=4"
TWO_NODES = "-N2 -w host[2-3] --gpus-per-node=2"
SHARED_NODE = "-N1 --gpus-per-node=1 --oversubscribe"

# A mount namespace stands in for a container. /mnt tells which image it is.
APPTAINER = """\
#!/bin/sh
until [ "$1" = peer-runtime ]; do shift; done
mount='mount -t tmpfs none /mnt; touch /mnt/image'
as_user='exec unshare --map-user=$0 "$@"'
exec unshare --map-root-user --mount sh -ec "$mount; $as_user" $(id -u) "$@"
"""
SRUN_WITH_PYXIS = """\
#!/bin/bash
while [ "$1" != peer-runtime ]; do
    [[ $1 == --container-* ]] || options+=("$1")
    shift
done
exec /usr/bin/srun "${options[@]}" apptainer "$@"
"""

SUBMIT = """
    import sys
    import runtime

    sys.exit(runtime.JobBuilder().role("default").train("train.py").total(4).build().submit())
"""
START = """
    import time
    import runtime

    with runtime.start(runtime.JobBuilder().role("default").train("train.py").total(4).build()):
        time.sleep(600)
"""


@pytest.fixture(autouse=True)
def _programs(write):
    write("train.py", SAVE_AND_RESUME)
    write("submit.py", SUBMIT)
    write("start.py", START)
    write("apptainer", APPTAINER).chmod(0o755)


def submit_and_train(cluster, arguments):
    """Submit a job of four ranks, and return its id once they train."""
    job = cluster.submit(arguments)
    cluster.wait_for_output("] training", 4)
    return job


def let_save(cluster):
    """Let all ranks save once they have begun to, and wait for their checkpoints."""
    cluster.wait_for_output("] saving", 4)
    (cluster.folder / "may-save").touch()
    wait_for(lambda: len(list(cluster.folder.glob("checkpoint-*"))) == 4, "four checkpoints")


def resume(cluster, job):
    """Wait for a job's requeue, and for its next run to resume on all ranks."""
    cluster.wait_for_state(job, "PENDING")
    cluster.start_now(job)
    cluster.wait_for_output("] resumed", 4)
    description = cluster.wait_for_state(job, "COMPLETED|FAILED|PENDING")
    assert "JobState=COMPLETED" in description
    assert "Restarts=1" in description
    assert cluster.read_output().count("] training") == 4


def warn_of_time_limit(cluster, job):
    # This is what `--signal=B:USR1@…` sends. Slurm looks at time limits only every 30 s.
    cluster.run(f"scancel --batch --signal=USR1 {job}")


def preempt(cluster):
    cluster.run("sbatch --partition=high -w host2 --exclusive --output=/dev/null --wrap true")


# The recipes


@pytest.mark.parametrize("recipe", ["train.sbatch", "container.sbatch train.sif"])
def test_a_job_saves_at_the_warning_and_goes_on_after_a_requeue(cluster, recipe):
    job = submit_and_train(cluster, f"{TWO_NODES} {RECIPES}/{recipe} train.py")
    is_in_container = recipe.startswith("container")
    assert cluster.read_output().count("] runs in image") == 4 * is_in_container
    warn_of_time_limit(cluster, job)
    let_save(cluster)
    resume(cluster, job)


def test_a_job_that_is_cancelled_while_it_saves_finishes_the_save_and_stays_cancelled(
    cluster, write
):
    write("srun", SRUN_WITH_PYXIS).chmod(0o755)
    job = submit_and_train(cluster, f"{TWO_NODES} {RECIPES}/container.sbatch train.sqsh train.py")
    assert cluster.read_output().count("] runs in image") == 4
    warn_of_time_limit(cluster, job)
    cluster.wait_for_output("] saving", 4)
    cluster.run(f"scancel {job}")
    cluster.wait_for_output("CANCELLED AT")
    let_save(cluster)
    assert "Restarts=0" in cluster.wait_for_state(job, "CANCELLED|PENDING")


def test_a_job_on_one_node_saves_at_a_requeue_from_outside(cluster):
    job = submit_and_train(cluster, f"{ONE_NODE} {RECIPES}/train.sbatch train.py")
    cluster.run(f"scontrol requeue {job}")
    let_save(cluster)
    resume(cluster, job)


def test_a_job_on_one_node_saves_within_the_grace_time_of_a_preemption_and_goes_on(cluster):
    job = submit_and_train(cluster, f"{ONE_NODE} {RECIPES}/train.sbatch train.py")
    preempt(cluster)
    let_save(cluster)
    resume(cluster, job)
    # The next run must not take itself for preempted, or it would be requeued after any failure.
    assert not re.search(r" PreemptTime=\d", cluster.run(f"scontrol show job {job}"))


def test_only_the_task_of_an_array_that_nears_its_limit_is_requeued(cluster):
    (cluster.folder / "may-save").touch()
    job = cluster.submit(f"--array=0-1 -N1 --gpus-per-node=1 {RECIPES}/train.sbatch train.py")
    cluster.wait_for_output("] training", 2)
    warn_of_time_limit(cluster, f"{job}_1")
    cluster.wait_for_state(f"{job}_1", "PENDING")
    assert "JobState=RUNNING" in cluster.run(f"scontrol show job {job}_0")


def test_a_job_that_loses_nodes_is_requeued_three_times_in_a_row(cluster):
    job = submit_and_train(cluster, f"{TWO_NODES} {RECIPES}/train.sbatch train.py")
    losses = cluster.folder / f"slurm-{job}.losses"
    cluster.execute(f"printf '\\n\\n' > {losses}")  # Two earlier runs have lost a node too.
    (cluster.folder / "may-save").touch()
    cluster.kill_agent("host3")
    cluster.wait_for_state(job, "PENDING")

    cluster.run("rm -f checkpoint-*")
    cluster.start_now(job)
    cluster.wait_for_output("] training", 8)
    cluster.kill_agent("host3")
    description = cluster.wait_for_state(job, "FAILED|PENDING")
    assert "JobState=FAILED" in description
    assert "ExitCode=69:0" in description
    assert not losses.exists()


def test_both_recipes_do_the_same_once_they_have_started_their_step():
    def read_rest(name):
        return (RECIPES / name).read_text().partition("step=$!")[2]

    assert read_rest("train.sbatch") == read_rest("container.sbatch") != ""


# The manual's first script, and jobs from Python


def test_the_first_script_of_the_manual_saves_at_scancel(cluster, write):
    manual = (ROOT / "docs" / "slurm.md").read_text()
    write("job.sh", re.search(r"(?s)```sh\n(.*?)```", manual)[1])
    job = submit_and_train(cluster, f"{ONE_NODE} job.sh")
    cluster.run(f"scancel {job}")
    let_save(cluster)


@pytest.mark.parametrize(
    ("nodes", "program", "scancel", "code"),
    [(ONE_NODE, "start.py", "scancel", 143), (TWO_NODES, "submit.py", "scancel -b -s USR1", 138)],
    ids=["start", "submit"],
)
def test_a_program_outlives_a_signal_until_its_job_has_saved(
    cluster, nodes, program, scancel, code
):
    job = submit_and_train(cluster, f"{nodes} --wrap 'exec python {program}'")
    cluster.run(f"{scancel} {job}")
    let_save(cluster)
    assert f"ExitCode={code}:0" in cluster.wait_for_state(job, "CANCELLED|FAILED|COMPLETED")


@pytest.mark.parametrize(("name", "code"), [("TERM", 143), ("USR1", 138)])
def test_the_manuals_loop_saves_under_srun_alone_and_is_not_completed(cluster, write, name, code):
    write("train.py", PRELUDE + GANG + LOOP)
    job = cluster.submit("-N1 -n2 -w host2 --mem=2G --wrap 'srun python train.py'")
    wait_for(lambda: len(list(cluster.folder.glob("pid-*"))) == 2, "both ranks", 120)
    cluster.run(f"scancel --signal={name} {job}.0")
    assert f"ExitCode={code}:0" in cluster.wait_for_state(job, "FAILED|COMPLETED")
    assert (cluster.folder / "saved").exists()
