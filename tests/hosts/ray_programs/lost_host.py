"""Put work of every kind on host3, and check what becomes of it when that host loses power."""

import json
import socket
import subprocess
import sys
import time

import pytest
import ray
from ray.exceptions import ActorDiedError, OwnerDiedError
from ray.util.scheduling_strategies import (
    NodeAffinitySchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)

import runtime

MIB = 2**20
CHILD = """
import ray

ray.init(namespace="test")
print(ray.get(ray.get_actor("survivor").locate.remote()))
"""


@ray.remote
class Worker:
    def locate(self):
        return socket.gethostname()

    def stay_on_host3(self):
        while socket.gethostname() == "host3":
            time.sleep(1)
        return "repeated elsewhere"

    def run_child(self):
        return subprocess.check_output([sys.executable, "-c", CHILD], text=True).split()[-1]

    def put(self):
        return [ray.put(bytes(MIB))]

    def keep(self, references):
        self.kept = references
        return len(ray.get(references[0]))

    def measure(self, value):
        return len(value)

    def make_actor(self, strategy):
        self.child = Worker.options(name="orphan", scheduling_strategy=strategy).remote()
        return self.child


class Stage:
    """A worker of the runtime's own API, whose calls take futures."""

    @runtime.rpc
    def generate(self):
        return runtime.put(bytes(MIB))

    @runtime.rpc
    def sleep(self):
        time.sleep(600)

    @runtime.rpc
    def measure(self, value):
        return len(value)


def start_stage(host):
    job = runtime.JobBuilder().role("stage").run(Stage)
    return runtime.add_temporary_role(job, host=host).workers[0]


def wait_until(condition):
    while not condition():
        time.sleep(1)


def count_held_bytes():
    """Return what `status` says that all workers hold together."""
    words = [sys.executable, "-m", "runtime", "status", "--json", job_id]
    status = json.loads(subprocess.check_output(words))
    return sum(worker["held_bytes"] or 0 for role in status["roles"].values() for worker in role)


ray.init(namespace="test")
job_id = ray.get_runtime_context().gcs_address
node_ids = {node["NodeManagerHostname"]: node["NodeID"] for node in ray.nodes()}
on_host2 = NodeAffinitySchedulingStrategy(node_ids["host2"], soft=False)
on_host3 = NodeAffinitySchedulingStrategy(node_ids["host3"], soft=False)
first_on_host3 = NodeAffinitySchedulingStrategy(node_ids["host3"], soft=True)

survivor = Worker.options(name="survivor", scheduling_strategy=on_host2).remote()
mortal = Worker.options(name="mortal", scheduling_strategy=first_on_host3).remote()
bound = Worker.options(max_restarts=1, scheduling_strategy=on_host3).remote()
restarted = Worker.options(max_restarts=1, scheduling_strategy=first_on_host3).remote()
retried = Worker.options(
    max_restarts=1, max_task_retries=1, scheduling_strategy=first_on_host3
).remote()

# host3 is neither the launcher's host nor the master's, and has a home of its own.
assert ray.get(mortal.run_child.remote()) == "host2"

# One group can be placed again on two hosts, and the other cannot.
loose_group = ray.util.placement_group([{"CPU": 0.5}] * 3, strategy="SPREAD")
strict_group = ray.util.placement_group([{"CPU": 0.5}] * 3, strategy="STRICT_SPREAD")
ray.get([loose_group.ready(), strict_group.ready()])
bundle_nodes = ray.util.placement_group_table(loose_group)["bundles_to_node_id"]
[lost_bundle] = [index for index, node in bundle_nodes.items() if node == node_ids["host3"]]
in_lost_bundle = PlacementGroupSchedulingStrategy(loose_group, lost_bundle)
bundled = Worker.options(max_restarts=1, scheduling_strategy=in_lost_bundle).remote()

orphan = ray.get(mortal.make_actor.remote(on_host2))
assert ray.get(orphan.locate.remote()) == "host2"
[lost_value] = ray.get(mortal.put.remote())
assert ray.get(mortal.keep.remote(ray.get(survivor.put.remote()))) == MIB
doomed = [mortal, bound, restarted, retried, bundled]
assert ray.get([actor.locate.remote() for actor in doomed]) == ["host3"] * len(doomed)
wait_until(lambda: count_held_bytes() >= 3 * MIB)

producer = start_stage("host3")
consumer = start_stage("host2")
batch = producer.call("generate")
assert consumer.call("measure", batch).result() == MIB
unread_batch = producer.call("generate")
unread_batch.result()  # This is the future of `put`, and its value stays on host3.
stranded_call = consumer.call("measure", producer.call("sleep"))

failing_calls = [actor.stay_on_host3.remote() for actor in (mortal, bound, restarted)]
retried_call = retried.stay_on_host3.remote()
dependent_call = survivor.measure.remote(failing_calls[0])
print("host3 may go", flush=True)

for call in [*failing_calls, dependent_call]:
    with pytest.raises(ActorDiedError, match="host3"):
        ray.get(call)
assert ray.get(retried_call) == "repeated elsewhere"
for actor in (restarted, bundled):
    assert ray.get(actor.locate.remote()) != "host3"
for actor in (mortal, bound, orphan):
    with pytest.raises(ActorDiedError):
        ray.get(actor.locate.remote())
assert ray.util.list_named_actors() == ["survivor"]

with pytest.raises(OwnerDiedError):
    ray.get(lost_value)
with pytest.raises(OwnerDiedError):
    ray.get(survivor.measure.remote(lost_value))

with pytest.raises(runtime.PeerLostError):
    stranded_call.result()
with pytest.raises(runtime.ValueLostError):
    consumer.call("measure", unread_batch).result()
assert consumer.call("measure", runtime.put("four")).result() == 4

assert [node["NodeManagerHostname"] for node in ray.nodes() if not node["Alive"]] == ["host3"]
assert ray.util.placement_group_table(loose_group)["state"] == "CREATED"
assert ray.util.placement_group_table(strict_group)["state"] == "PENDING"

# Only an actor on host3 has referred to the survivor's value.
wait_until(lambda: count_held_bytes() < MIB)
ray.util.remove_placement_group(loose_group)
ray.util.remove_placement_group(strict_group)
wait_until(lambda: ray.available_resources() == ray.cluster_resources())
print("all is well")
