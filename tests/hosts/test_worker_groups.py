"""Worker groups whose nodes are hosts."""

from textwrap import dedent

from tests.support.group_script import HEAD


def test_nodes_on_hosts(hosts, write, tmp_path):
    script = write(
        "t.py",
        HEAD
        + dedent("""
    import psutil
    g = WorkerGroup(VirtualCluster([1, 2], hosts=["host1:2", "host2:2", "host3:2"]), W)
    other = WorkerGroup(VirtualCluster([2]), W)
    assert each(g, lambda _: socket.gethostname()) + env(other, "RUNTIME_HOST") == [
        "host1",
        "host2",
        "host2",
        "host3",
        "host3",
    ]
    raises(ResourceInsufficientError, VirtualCluster([1], hosts="host4").get_placement_groups)
    raises(
        WorkerFailureError,
        other.run_rank_0,
        "do",
        lambda _: (psutil.Process().parent().kill(), time.sleep(99)),
    ).match("host3")
    until(lambda: other.get_worker_status()[1].state == "failed")
    raises(ResourceInsufficientError, other.restart_failed_workers).match("host3 is lost")
    assert other.cluster.shutdown() and env(g) == ["0", "0", "1"]
    """),
    )
    hosts.python("host1", script, timeout=120)
