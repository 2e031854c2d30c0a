"""One launch on the machine's own Slurm, which is 22.05 on Debian 12."""

import pytest

from tests.support.testbed.slurm import cluster, run_slurm
from tests.support.testbed.slurm_programs import SHOW_GPU, list_used_gpus

__all__ = ["cluster"]


@pytest.fixture(scope="module")
def testbed(tmp_path_factory):
    with run_slurm(tmp_path_factory.getbasetemp(), suite=None) as hosts:
        yield hosts


def test_a_job_starts_although_its_first_node_has_the_fewest_gpus(cluster, write):
    write("show_gpu.py", SHOW_GPU)
    other_job = cluster.submit("-w host2 --gpus=3 --wrap 'sleep 600'")
    cluster.wait_for_state(other_job, "RUNNING")
    output = cluster.run("salloc -N3 --gpus=a100:7 peer-runtime launch show_gpu.py")
    assert list_used_gpus(output) == "host2:3 host3:0,1,2,3 host4:0,1"
