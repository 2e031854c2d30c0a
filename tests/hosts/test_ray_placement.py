"""A program that is written for Ray spreads its work over hosts, and one of them loses power."""

from tests.support.hosts_job import HostsJob

QUICK_HEARTBEATS = {
    "RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS": "200",
    "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": "4000",
}
PROGRAM = """
import os
import socket
import subprocess
import sys
import time

import ray
from ray.exceptions import TaskUnschedulableError
from ray.util.scheduling_strategies import (
    NodeAffinitySchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)


@ray.remote
def locate():
    node_id = ray.get_runtime_context().get_node_id()
    return node_id, ray.util.get_node_ip_address(), socket.gethostname()


@ray.remote
def locate_child():
    code = "import ray; print(ray.util.get_node_ip_address())"
    return subprocess.check_output([sys.executable, "-c", code], text=True).split()[-1]


@ray.remote(num_cpus=0)
def stay_on_host3():
    while socket.gethostname() == "host3":
        print("running on host3", flush=True)
        time.sleep(1)
    return "repeated elsewhere"


@ray.remote
def read_addresses(*hops):
    if hops:
        return ray.get(read_addresses.options(scheduling_strategy=hops[0]).remote(*hops[1:]))
    return [os.environ.get(name) for name in ("VLLM_HOST_IP", "JUDGE_HOST_IP", "MASTER_ADDR")]


own = socket.gethostbyname("host1")
judge = socket.gethostbyname("host2")
os.environ.update(VLLM_HOST_IP=own, JUDGE_HOST_IP=judge, MASTER_ADDR=own)
ray.init()
places = {
    (node["NodeID"], node["NodeManagerAddress"], node["NodeManagerHostname"])
    for node in ray.nodes()
}
group = ray.util.placement_group([{"CPU": 1}] * 3, strategy="STRICT_SPREAD")
strategies = [PlacementGroupSchedulingStrategy(group, index) for index in range(3)]
located = ray.get([locate.options(scheduling_strategy=each).remote() for each in strategies])
assert set(located) == places, (located, places)
bundle_nodes = ray.util.placement_group_table(group)["bundles_to_node_id"]
assert list(bundle_nodes.values()) == [node_id for node_id, _, _ in located]

by_host = {place[2]: strategy for place, strategy in zip(located, strategies)}
on_host2 = read_addresses.options(scheduling_strategy=by_host["host2"])
assert ray.get(on_host2.remote()) == [None, judge, own]
assert ray.get(on_host2.remote(by_host["host1"])) == [own, judge, own]

[(node_id, address, _)] = [place for place in places if place[2] == "host3"]
assert ray.get(locate_child.options(resources={f"node:{address}": 0.1}).remote()) == address

soft = NodeAffinitySchedulingStrategy(node_id, soft=True)
print(ray.get(stay_on_host3.options(scheduling_strategy=soft).remote()))
assert [node["NodeID"] for node in ray.nodes() if not node["Alive"]] == [node_id]
hard = NodeAffinitySchedulingStrategy(node_id, soft=False)
try:
    ray.get(locate.options(scheduling_strategy=hard).remote())
except TaskUnschedulableError:
    print("refused the lost host")
"""


def test_tasks_run_where_they_ask_and_survive_a_lost_host(hosts, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    words = ["--as-ray", "--hosts", "host1,host2,host3", "program.py"]
    job = HostsJob(hosts, *words, cwd=tmp_path, launcher="host1", env=QUICK_HEARTBEATS)
    try:
        job.wait_until(lambda: "running on host3" in job.out, "the task runs on host3", 120)
        hosts.kill("host3")
        assert job.wait() == 0, job.describe()
    finally:
        job.close()
    assert "repeated elsewhere" in job.out
    assert "refused the lost host" in job.out
