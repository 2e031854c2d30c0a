"""A host whose memory limit has room for one copy of each rank's state, but not for two."""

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


def test_the_job_warns_once_and_goes_on_with_written_steps(hosts, tmp_path):
    (tmp_path / "t.py").write_text(PROGRAM)
    hosts.memory("host2", "700M")
    job = HostsJob(hosts, "-n", "2", "t.py", cwd=tmp_path, launcher="host2")
    assert job.wait(150) == 0, job.describe()
    assert job.err.count("are skipped from now on") == 1, job.describe()
    assert "within the limit of 700 MiB" in job.err
    checkpoints = CheckpointManager(tmp_path / "c")
    assert checkpoints.list_checkpoints_sync() == [5]
    checkpoints.delete_sync(5)  # It is large.
