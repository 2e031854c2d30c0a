"""A save during which a host loses its power."""

from textwrap import dedent

from runtime import CheckpointManager
from tests.support.checkpoint_script import HEAD
from tests.support.hosts_job import HostsJob


def test_a_host_loses_power_during_a_save_and_the_others_go_on(hosts, write, tmp_path):
    write(
        "t.py",
        HEAD
        + dedent("""
    if not manager.list_checkpoints_sync():
        manager.save(rank, 1).committed.result()
        writer = save_held(2)
        print("held", rank == 2 or writer.resume(), flush=True)
        signal.pause()
    assert manager.restore() == rank
    manager.save(rank, 3)
    """),
    )
    env = {"RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": "4000"}
    job = HostsJob(
        hosts, "--hosts=host[1-3]", "--nnodes=2:3", "t.py", cwd=tmp_path, launcher="host1", env=env
    )
    try:
        job.wait_until(lambda: job.out.count("held") == 3, "three saves", 90)
        hosts.kill("host3")
        assert job.wait() == 0, job.describe()
    finally:
        job.close()
    assert len(list(tmp_path.glob("c/checkpoint-*"))) == 2
    assert CheckpointManager(tmp_path / "c").list_checkpoints_sync() == [3]
