"""Nodes, their resources, and the inner names of Ray that frameworks use."""

import socket

import pytest
import ray
from ray.exceptions import ActorUnschedulableError, TaskUnschedulableError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

INIT = {"num_gpus": 2, "resources": {"licence": 3}}


@ray.remote
class Probe:
    def run(self, function):
        return function()


def test_nodes_and_resources_show_what_init_was_told():
    [node] = ray.nodes()
    address = ray.util.get_node_ip_address()
    assert node["Alive"] is True
    assert node["NodeID"] == ray.get_runtime_context().get_node_id()
    assert node["NodeManagerAddress"] == address == ray._private.services.get_node_ip_address()
    assert node["NodeManagerHostname"] == socket.gethostname()
    wanted = {"CPU": 2, "GPU": 2, "licence": 3, f"node:{address}": 1}
    per_node = ray._private.state.available_resources_per_node()
    for told in (node["Resources"], ray.cluster_resources(), per_node[node["NodeID"]]):
        assert told["GPU"] == 2
        assert told.keys() >= wanted.keys() - {"CPU"}
    assert ray.cluster_resources().items() >= wanted.items()


def test_the_context_says_who_and_where():
    def who():
        context = ray.get_runtime_context()
        return (
            context.get_job_id(),
            context.get_node_id(),
            context.get_actor_id(),
            ray.is_initialized(),
        )

    job, node, actor, _ = who()
    assert isinstance(job, str)
    assert isinstance(node, str)
    assert actor is None
    here = NodeAffinitySchedulingStrategy(node_id=node, soft=False)
    probe = Probe.options(scheduling_strategy=here).remote()
    assert ray.get(probe.run.remote(who)) == (job, node, probe._actor_id.hex(), True)
    task = ray.remote(who).options(scheduling_strategy=here)
    assert ray.get(task.remote()) == (job, node, None, True)


def test_inner_names_that_frameworks_import_at_their_top_are_there():
    import ray._private.runtime_env.packaging
    import ray.util.collective
    from ray._private.runtime_env.constants import RAY_JOB_CONFIG_JSON_ENV_VAR
    from ray.experimental.state.api import get_actor
    from ray.scripts.scripts import memory_summary
    from ray.types import ObjectRef
    from ray.util.metrics import Gauge

    assert isinstance(RAY_JOB_CONFIG_JSON_ENV_VAR, str)
    assert callable(get_actor)
    assert callable(memory_summary)
    assert ObjectRef[int]
    assert ray.ObjectRef | None
    assert ray.actor.ActorHandle | None
    gauge = Gauge("loss", description="of the last step", tag_keys=("kind",))
    assert gauge.set_default_tags({"kind": "test"}) is gauge
    gauge.set(0.5, tags={"kind": "train"})
    assert tuple(map(int, ray.__version__.split(".")[:2])) >= (2, 55)
    with pytest.raises(ImportError):
        import ray.no_such_library
    assert not hasattr(ray, "no_such_name")


def test_the_resource_of_a_node_chooses_it(own):
    name = f"node:{ray.util.get_node_ip_address()}"
    group = own(ray.util.placement_group([{name: 0.5}]))
    assert group.wait()
    probe = own(Probe.options(resources={name: 0.25}).remote())
    assert ray.get(probe.run.remote(ray.is_initialized))
    assert ray.cluster_resources()[name] == 1


def test_an_unknown_node_fails_the_calls_unless_the_affinity_is_soft():
    hard = NodeAffinitySchedulingStrategy("ab" * 28, soft=False)
    soft = NodeAffinitySchedulingStrategy("ab" * 28, soft=True)
    task = ray.remote(lambda: "ran")
    probe = Probe.options(scheduling_strategy=hard).remote()
    with pytest.raises(ActorUnschedulableError):
        ray.get(probe.run.remote(int))
    with pytest.raises(TaskUnschedulableError):
        ray.get(task.options(scheduling_strategy=hard).remote())
    assert ray.get(task.options(scheduling_strategy=soft).remote()) == "ran"
