"""Leave detached work in a job whose first host loses power, and find it again after a restart.

That host has both the master and this program.
"""

import socket
import threading
import time

import pytest
import ray
from ray.exceptions import ActorDiedError, OwnerDiedError
from ray.util.scheduling_strategies import (
    NodeAffinitySchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)

import runtime


@ray.remote
class Worker:
    def __init__(self, kept=None):
        self.kept = kept

    def get_kept(self):
        return self.kept

    def keep(self, kept):
        self.kept = kept

    def add_one(self, references):
        return [ray.put(ray.get(references[0]) + 1)]


@ray.remote
class Relay:
    """Hands references to another actor and back, without a pause."""

    def __init__(self, partner):
        self.partner = partner
        self.is_stopped = False
        self.rounds = 0
        self.references = [ray.put(0)]
        self.thread = threading.Thread(target=self.hand_over)
        self.thread.start()

    def hand_over(self):
        while not self.is_stopped:
            self.references = ray.get(self.partner.add_one.remote(self.references))
            self.rounds += 1
            time.sleep(0.01)

    def stop(self):
        assert self.thread.is_alive(), "a hand-over has failed"
        self.is_stopped = True
        self.thread.join()
        return self.rounds, ray.get(self.references[0])


def choose_host(name):
    [node_id] = [node["NodeID"] for node in ray.nodes() if node["NodeManagerHostname"] == name]
    return NodeAffinitySchedulingStrategy(node_id, soft=False)


def leave_work():
    on_host2 = {"lifetime": "detached", "scheduling_strategy": choose_host("host2")}
    on_host3 = {"lifetime": "detached", "scheduling_strategy": choose_host("host3")}
    partner = Worker.options(name="partner", **on_host2).remote()
    relay = Relay.options(name="relay", **on_host3).remote(partner)
    owned = Worker.options(name="owned", scheduling_strategy=choose_host("host2")).remote()
    ray.get(partner.keep.remote([ray.put("of the first driver"), owned]))
    ray.get([relay.__ray_ready__.remote(), owned.__ray_ready__.remote()])

    # No host offers a licence yet.
    Worker.options(name="pending", lifetime="detached", resources={"licence": 1}).remote("late")
    ray.util.placement_group([{"licence": 1}], name="pending group", lifetime="detached")
    print("host1 may go", flush=True)
    time.sleep(600)


def check_work():
    assert runtime.master().host != "host1"
    assert sorted(ray.util.list_named_actors()) == ["partner", "pending", "relay"]
    rounds, total = ray.get(ray.get_actor("relay").stop.remote())
    assert rounds == total > 0

    value, owned = ray.get(ray.get_actor("partner").get_kept.remote())
    with pytest.raises(OwnerDiedError):
        ray.get(value)
    with pytest.raises(ActorDiedError):
        ray.get(owned.get_kept.remote())

    group = ray.util.get_placement_group("pending group")
    assert ray.util.placement_group_table(group)["state"] == "PENDING"
    late_call = ray.get_actor("pending").get_kept.remote()
    runtime.offer_amounts({"licence": 2}, "host2")
    assert ray.get(late_call) == "late"
    in_group = PlacementGroupSchedulingStrategy(ray.get(group.ready()))
    fresh = Worker.options(name="owned", scheduling_strategy=in_group).remote("fresh")
    assert ray.get(fresh.get_kept.remote()) == "fresh"

    for name in ray.util.list_named_actors():
        actor = ray.get_actor(name)
        ray.kill(actor)
        with pytest.raises(ActorDiedError, match=r"ray\.kill"):
            ray.get(actor.__ray_ready__.remote())
    assert ray.util.list_named_actors() == []
    print("all is well")


ray.init(namespace="test")
if socket.gethostname() == "host1":
    leave_work()
else:
    check_work()
