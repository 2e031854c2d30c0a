"""Options and names that frameworks use, and that their users cannot edit."""

import asyncio
import atexit
import os
import threading
from contextlib import suppress

import pytest
import ray
from kit import MIB, count_attempt, wait_for_exit, wait_until
from ray.exceptions import ActorDiedError
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

INIT = {"local_mode": False, "configure_logging": True, "dashboard_port": 8265}


@ray.remote(max_restarts=-1, max_task_retries=-1)
class Server:
    def __init__(self, path=None):
        self.path = path

    def run(self, function):
        return function()

    @ray.method(num_returns=2)
    def split(self):
        return "left", "right"

    def __ray_shutdown__(self):
        if self.path is not None:
            count_attempt(self.path)


def get_assigned_resources():
    return ray.get_runtime_context().get_assigned_resources()


def test_memory_is_accepted_in_a_bundle_and_as_an_option(own):
    bundle = {"CPU": 1, "memory": 10 * MIB}
    group = own(ray.util.placement_group([bundle]))
    assert group.bundle_specs == [bundle]
    strategy = PlacementGroupSchedulingStrategy(group)
    server = own(Server.options(num_cpus=0.5, memory=MIB, scheduling_strategy=strategy).remote())
    assert ray.get(server.run.remote(get_assigned_resources)) == {"CPU": 0.5, "memory": MIB}


def test_each_task_sees_its_own_resources_and_id():
    def describe():
        context = ray.get_runtime_context()
        return context.get_assigned_resources(), context.get_task_id(), context.get_worker_id()

    first, first_id, worker_id = ray.get(ray.remote(describe).remote())
    second, second_id, _ = ray.get(ray.remote(describe).options(num_cpus=0.5).remote())
    assert (first, second) == ({"CPU": 1}, {"CPU": 0.5})
    assert len({first_id, second_id, ray.get_runtime_context().get_task_id()}) == 3
    assert worker_id != ray.get_runtime_context().get_worker_id()


@pytest.mark.parametrize("way", ["exit_actor", "__ray_terminate__"])
def test_an_actor_ends_itself_for_good_after_its_shutdown_hook(way, tmp_path):
    server = Server.remote(tmp_path / "shutdowns")
    pid = server.run.remote(os.getpid)
    if way == "exit_actor":
        last = server.run.remote(ray.actor.exit_actor)
    else:
        last = server.__ray_terminate__.remote()
    later = server.run.remote(int)
    for lost in (last, later):
        with pytest.raises(ActorDiedError) as raised:
            ray.get(lost)
        assert raised.value.actor_id == server._actor_id.hex()
    wait_for_exit(ray.get(pid))
    assert (tmp_path / "shutdowns").stat().st_size == 1


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_older_properties_of_the_context_give_the_same_ids():
    context = ray.get_runtime_context()
    assert context.job_id.hex() == context.get_job_id()
    assert context.get().keys() == {"job_id", "node_id", "namespace"}
    in_task = ray.get(ray.remote(lambda: ray.get_runtime_context().get()).remote())
    assert in_task.keys() - context.get().keys() == {"task_id"}
    assert in_task["node_id"].hex() == context.get_node_id()


class Quitter:
    def __init__(self, path, way, when):
        atexit.register(count_attempt, path)
        self.way = way
        if when == "constructor":
            self.quit()

    def quit(self):
        async def exit_in_task():
            ray.actor.exit_actor()

        if self.way == "task":
            self.task = asyncio.create_task(exit_in_task())
        elif self.way == "thread":
            threading.Thread(target=ray.actor.exit_actor).start()
        elif self.way == "caught":
            with suppress(BaseException):
                ray.actor.exit_actor()
        else:
            ray.actor.exit_actor()


class AsyncQuitter(Quitter):
    async def rest(self):
        """Make this an async actor."""


@pytest.mark.parametrize("when", ["constructor", "method"])
@pytest.mark.parametrize(
    ("cls", "way"),
    [(Quitter, "caught"), (Quitter, "thread"), (AsyncQuitter, "plain"), (AsyncQuitter, "task")],
)
def test_exit_actor_works_everywhere(cls, way, when, tmp_path):
    exits = tmp_path / "exits"
    actor = ray.remote(max_restarts=-1)(cls).remote(exits, way, when)
    if when == "method":
        actor.quit.remote()

    def is_dead():
        try:
            ray.get(actor.__ray_ready__.remote())
        except ActorDiedError:
            return True
        return False

    wait_until(is_dead, "the actor has ended")
    assert exits.stat().st_size == 1


def test_memory_is_among_the_resources():
    physical = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for resources in (ray.cluster_resources(), ray.available_resources()):
        assert resources["memory"] > resources["object_store_memory"] > 10 * MIB
        assert resources["memory"] + resources["object_store_memory"] <= physical


def test_only_an_actor_can_call_exit_actor():
    with pytest.raises(TypeError):
        ray.actor.exit_actor()
    with pytest.raises(TypeError):
        ray.get(ray.remote(ray.actor.exit_actor).remote())


def test_the_options_of_a_method_hold_for_each_handle_until_a_call_gives_others():
    server = Server.options(name="splitter").remote()
    for handle in (server, ray.get_actor("splitter")):
        left, right = handle.split.options(name="a call").remote()
        assert ray.get([left, right]) == ["left", "right"]
    assert ray.get(server.split.options(num_returns=1).remote()) == ("left", "right")


def test_metrics_are_recorded_outside_of_ray_serve_as_vllm_does():
    from ray import serve
    from ray.util.metrics import Counter, Histogram, Metric

    with pytest.raises(serve.exceptions.RayServeException):
        serve.get_replica_context()
    counter = Counter(name="tokens", description="", tag_keys=("model",))
    counter.inc(3, tags={"model": "small"})
    histogram = Histogram(name="latency", tag_keys=("model",), boundaries=[0.1, 1])
    histogram.observe(0.5, tags={"model": "small"})
    for metric in (counter, histogram):
        assert isinstance(metric, Metric)
        assert metric._tag_keys == ("model",)


def test_a_reference_also_has_its_older_name():
    assert isinstance(ray.put(1), ray.ObjectID)
