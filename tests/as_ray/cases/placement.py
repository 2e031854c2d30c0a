"""Placement groups and devices. The four GPUs are pretended."""

import os

import pytest
import ray
from kit import PATIENCE_S, stays_pending, wait_for_exit, wait_until
from ray.util import placement_group_table, remove_placement_group
from ray.util.placement_group import PlacementGroup, placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

INIT = {"num_cpus": 4, "num_gpus": 4, "resources": {"licence": 1}}
BUNDLE = {"GPU": 1, "CPU": 1}


@pytest.fixture(autouse=True)
def all_free(session):
    wait_until(lambda: free("GPU") == 4 and free("CPU") == 4, "the last test's share is back")


def free(kind):
    return ray.available_resources().get(kind, 0)


def inside(group, bundle=-1, **more):
    return PlacementGroupSchedulingStrategy(
        placement_group=group, placement_group_bundle_index=bundle, **more
    )


@ray.remote(num_cpus=0)
class Probe:
    def devices(self):
        return [str(one) for one in ray.get_gpu_ids()]

    def mask(self):
        return os.environ.get("CUDA_VISIBLE_DEVICES")

    def pid(self):
        return os.getpid()

    def groups_of_self_and_child(self):
        child = ray.remote(num_cpus=0)(lambda: ray.util.get_current_placement_group())
        return ray.util.get_current_placement_group(), ray.get(child.remote())


def test_actors_get_devices_of_their_own_and_see_only_those(own):
    one = own(Probe.options(num_gpus=1).remote())
    two = own(Probe.options(num_gpus=2).remote())
    ones, twos = ray.get([one.devices.remote(), two.devices.remote()])
    assert len(ones) == 1
    assert len({*ones, *twos} & set("0123")) == 3
    assert ray.get([one.mask.remote(), two.mask.remote()]) == [ones[0], ",".join(twos)]
    accelerators = one.__ray_call__.remote(
        lambda _: ray.get_runtime_context().get_accelerator_ids()
    )
    assert ray.get(accelerators)["GPU"] == ones


def test_the_mask_is_left_alone_when_the_actor_asks_for_that(own):
    env = {"env_vars": {"RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "1"}}
    probe = own(Probe.options(num_gpus=1, runtime_env=env).remote())
    assert len(ray.get(probe.devices.remote())) == 1
    assert ray.get(probe.mask.remote()) is None


def test_an_actor_without_gpus_sees_none_when_it_asks_for_that(own):
    env = {"env_vars": {"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "1"}}
    assert ray.get(own(Probe.options(runtime_env=env).remote()).mask.remote()) == ""


def test_the_error_of_a_removed_group_says_so():
    group = ray.util.placement_group([{"CPU": 1}])
    ray.util.remove_placement_group(group)
    with pytest.raises(ray.exceptions.TaskPlacementGroupRemoved):
        ray.get(group.ready())


def test_an_actor_waits_until_its_devices_are_free(own):
    holder = own(Probe.options(num_gpus=4).remote())
    ray.get(holder.pid.remote())
    asked = own(Probe.options(num_gpus=1).remote()).devices.remote()
    assert stays_pending(asked)
    ray.kill(holder)
    assert len(ray.get(asked)) == 1


def test_a_group_reserves_at_once_and_its_table_says_where(own):
    group = own(placement_group([BUNDLE, BUNDLE], strategy="STRICT_PACK", name="pair"))
    assert isinstance(group, PlacementGroup)
    assert isinstance(group.ready(), ray.ObjectRef)
    ray.get(group.ready())
    assert group.bundle_count == 2
    assert group.bundle_specs == [BUNDLE, BUNDLE]
    table = placement_group_table(group)
    node = ray.get_runtime_context().get_node_id()
    assert (table["state"], table["name"], table["strategy"]) == ("CREATED", "pair", "STRICT_PACK")
    assert table["bundles"] == {0: BUNDLE, 1: BUNDLE}
    assert table["bundles_to_node_id"] == {0: node, 1: node}
    wait_until(lambda: free("GPU") == 2, "two GPUs count as taken")


def test_fractions_share_the_device_of_their_bundle(own):
    group = own(placement_group([BUNDLE, BUNDLE]))
    probes = [
        own(
            Probe.options(
                num_gpus=share, num_cpus=share, scheduling_strategy=inside(group, bundle)
            ).remote()
        )
        for bundle, share in [(0, 0.4), (1, 0.4), (0, 0.2), (1, 0.2)]
    ]
    a, b, also_a, also_b = ray.get([probe.devices.remote() for probe in probes])
    assert a == also_a != b == also_b
    assert len(a) == 1


def test_a_bundle_keeps_its_device_when_its_actor_is_killed(own):
    group = own(placement_group([BUNDLE] * 2))

    def device_of(bundle):
        probe = Probe.options(num_gpus=1, scheduling_strategy=inside(group, bundle)).remote()
        try:
            return ray.get(probe.devices.remote())
        finally:
            ray.kill(probe)

    second = device_of(1)
    first = device_of(0)
    assert first != second
    assert device_of(1) == second


def test_the_older_options_name_a_bundle_too(own):
    group = own(placement_group([BUNDLE] * 2, strategy="SPREAD"))
    older = own(
        Probe.options(num_gpus=0.5, placement_group=group, placement_group_bundle_index=1).remote()
    )
    newer = own(Probe.options(num_gpus=0.5, scheduling_strategy=inside(group, 1)).remote())
    assert ray.get(older.devices.remote()) == ray.get(newer.devices.remote())


def test_a_group_is_pending_until_another_is_removed_with_its_actors(own):
    first = placement_group([BUNDLE] * 3)
    probe = Probe.options(num_gpus=1, scheduling_strategy=inside(first, 0)).remote()
    pid = ray.get(probe.pid.remote())
    second = own(placement_group([BUNDLE] * 2))
    assert stays_pending(second.ready())
    assert placement_group_table(second)["state"] == "PENDING"
    remove_placement_group(first)
    ray.get(second.ready())
    wait_for_exit(pid)
    assert placement_group_table(first)["state"] == "REMOVED"


def test_children_are_captured_by_the_group_when_asked(own):
    group = own(placement_group([BUNDLE]))
    strategy = inside(group, 0, placement_group_capture_child_tasks=True)
    probe = own(Probe.options(num_cpus=0.5, scheduling_strategy=strategy).remote())
    its, childs = ray.get(probe.groups_of_self_and_child.remote())
    assert its.id == childs.id == group.id
    assert ray.util.get_current_placement_group() is None

    def get_group_id(_):
        return ray.get_runtime_context().get_placement_group_id()

    assert ray.get(probe.__ray_call__.remote(get_group_id)) == group.id.binary().hex()
    assert get_group_id(None) is None

    def ask_task_outside(_):
        task = ray.remote(lambda: ray.util.get_current_placement_group())
        return ray.get(task.options(placement_group=None).remote())

    assert ray.get(probe.__ray_call__.remote(ask_task_outside)) is None


def test_impossible_requests_are_value_errors(own):
    for bundles, strategy in [([], "PACK"), ([{}], "PACK"), ([BUNDLE], "SOMEHOW")]:
        with pytest.raises(ValueError):
            placement_group(bundles, strategy=strategy)
    group = own(placement_group([BUNDLE]))
    with pytest.raises(ValueError):
        Probe.options(num_gpus=1, scheduling_strategy=inside(group, 1)).remote()
    with pytest.raises(ValueError):
        Probe.options(num_gpus=2, scheduling_strategy=inside(group, 0)).remote()


def test_a_task_holds_its_devices_and_resources_until_it_has_ended(gate):
    go = gate("go")
    inside = gate("inside")

    @ray.remote(num_gpus=1, resources={"licence": 1})
    def use():
        inside.open()
        go.wait()
        return ray.get_gpu_ids()

    first = use.remote()
    inside.wait()
    second = use.remote()
    wait_until(lambda: free("GPU") == 3 and free("licence") == 0, "the first task's share is taken")
    go.open()
    assert list(map(len, ray.get([first, second]))) == [1, 1]


def test_tasks_with_a_named_resource_share_a_worker_that_gives_it_back():
    where = ray.remote(resources={"licence": 1})(lambda: os.getpid())
    assert len(set(ray.get([where.remote() for _ in range(6)]))) < 6
    wait_until(lambda: free("licence") == 1, "the licence is free")


def test_a_task_does_not_get_the_mask_that_an_earlier_one_has_set():
    @ray.remote(num_gpus=4, max_calls=0)
    def narrow_mask():
        mask = os.environ["CUDA_VISIBLE_DEVICES"]
        os.environ["CUDA_VISIBLE_DEVICES"] = "0"
        return sorted(mask.split(","))

    assert ray.get([narrow_mask.remote() for _ in range(2)]) == [["0", "1", "2", "3"]] * 2


def test_tasks_without_gpus_share_the_workers_of_a_bundle_until_it_is_removed():
    group = placement_group([{"CPU": 1}])
    where = ray.remote(scheduling_strategy=inside(group, 0))(lambda: os.getpid())
    (pid,) = set(ray.get([where.remote() for _ in range(5)]))
    assert ray.get(where.remote()) == pid
    ray.util.remove_placement_group(group)
    wait_for_exit(pid)
    with pytest.raises(ray.exceptions.RayError):
        ray.get(where.remote())


def test_a_value_that_a_task_in_a_bundle_has_put_outlives_the_group():
    group = placement_group([{"CPU": 1}])

    @ray.remote(scheduling_strategy=inside(group, 0))
    def make():
        return ray.put("kept"), ray.util.get_current_placement_group()

    made = [ray.get(make.remote()) for _ in range(2)]
    remove_placement_group(group)
    wait_until(lambda: free("CPU") == 4, "the group is gone")
    assert [(ray.get(value), place) for value, place in made] == [("kept", group)] * 2


def test_what_a_task_in_a_bundle_has_made_outlives_it(own):
    group = own(placement_group([BUNDLE], name="one"))
    assert ray.util.get_placement_group("one") == group

    @ray.remote(num_gpus=1, scheduling_strategy=inside(group, 0))
    def make():
        return ray.put("kept"), Probe.remote(), os.getpid()

    value, probe, pid = ray.get(make.remote())
    ray.get(make.remote())  # This needs the GPU that the first one had.
    assert ray.get(probe.devices.remote()) == []
    assert ray.get(value) == "kept"
    del value, probe
    wait_for_exit(pid)
    with pytest.raises(ValueError, match="cannot fit"):
        make.options(num_cpus=2).remote()


def test_a_group_that_cannot_fit_holds_nobody_up(own):
    too_large = own(placement_group([BUNDLE] * 5))
    spread = own(placement_group([BUNDLE] * 2, strategy="STRICT_SPREAD"))
    assert own(placement_group([BUNDLE] * 4)).wait()
    assert not too_large.wait(0.1)
    assert not spread.wait(0)
    assert placement_group_table()[spread.id.hex()]["state"] == "PENDING"


def test_an_actor_takes_its_devices_only_when_its_arguments_are_there(gate, own):
    """The task that computes the argument needs the same devices."""

    @ray.remote
    class Holder:
        def __init__(self, value):
            self.value = value

        def read(self):
            return self.value

    go = gate("go")
    all_devices = {"num_gpus": ray.cluster_resources()["GPU"]}
    opened = ray.remote(lambda: go.wait()).remote()
    value = ray.remote(lambda _: 7).options(**all_devices).remote(opened)
    holder = own(Holder.options(**all_devices).remote(value))
    go.open()
    assert ray.get(holder.read.remote(), timeout=PATIENCE_S) == 7
