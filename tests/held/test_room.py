"""A host whose memory limit has room for some copies of each rank's state, but not for all."""

from runtime import CheckpointManager
from tests.support.hosts_job import HostsJob

PROGRAM = """
import numpy, runtime
state = numpy.zeros(150 << 20, numpy.uint8)  # Pages that are only read take no memory.
manager = runtime.CheckpointManager("c")
for step in range(1, 7):
    runtime.barrier("step")
    manager.save(state, step, durable=step == 5)
manager.wait_sync()
"""


def test_the_job_warns_and_stores_its_last_step_from_one_copy(hosts, tmp_path):
    (tmp_path / "t.py").write_text(PROGRAM)
    hosts.memory("host2", "700M")
    job = HostsJob(hosts, "-n", "2", "t.py", cwd=tmp_path, launcher="host2")
    assert job.wait(150) == 0, job.describe()
    assert "room for only one copy" in job.err, job.describe()
    assert "within the limit of 700 MiB" in job.err
    checkpoints = CheckpointManager(tmp_path / "c")
    assert checkpoints.list_checkpoints_sync() == [5, 6]
    for step in (5, 6):
        checkpoints.delete_sync(step)  # It is large.


TWO_FOLDERS = """
import numpy, runtime
state = numpy.zeros(100 << 20, numpy.uint8)
latest, best = runtime.CheckpointManager("latest"), runtime.CheckpointManager("best")
for step in range(1, 6):
    runtime.barrier("step")
    latest.save(state, step, durable=False)
    if step == 3:
        best.save(state, step)
"""


def test_two_folders_take_turns_where_only_two_copies_fit(hosts, tmp_path):
    (tmp_path / "t.py").write_text(TWO_FOLDERS)
    hosts.memory("host2", "700M")
    job = HostsJob(hosts, "-n", "2", "t.py", cwd=tmp_path, launcher="host2")
    exit_code = job.wait(150)
    assert CheckpointManager(tmp_path / "best").list_checkpoints_sync() == [3]
    # A rank whose room another has taken stops holding steps, and the job then fails.
    if exit_code:
        assert "are skipped from now on" in job.err, job.describe()
    else:
        assert CheckpointManager(tmp_path / "latest").list_checkpoints_sync() == [5]
