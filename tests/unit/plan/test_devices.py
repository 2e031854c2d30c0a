"""GPUs: counted as CUDA counts them, and divided between roles."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.errors import ConfigError
from runtime.job_toml import job_from_toml, parse_job_table
from runtime.plan.devices import MASK_VARIABLE, divide_devices, parse_mask
from runtime.plan.placement import HostCapacity
from runtime.plan.plan import Facts, Host
from runtime.plan.planning import make_plan

TWO = {
    "hosts": [Host("a", local=False), Host("b", local=False)],
    "probed": {"a": (9, 4), "b": (9, 4)},
}


def role(total, each=1, **more):
    return {"entry": "m:f", "total": total, **more} | (
        {} if each is None else {"resource": {"accelerator": each}}
    )


def seen(roles, hosts=None, job=None, **facts):
    """Return, by role, "host:mask" of each worker. The job's file must give the same."""
    spec = job_from_toml(parse_job_table({"roles": roles, **(job or {})}, []).to_toml())
    launches = make_plan(
        spec, hosts or [Host("a")], Facts("j", **{"gpu_count": 4, **facts})
    ).launches
    return [
        " ".join(
            f"{w.info.host}:{w.env.get(MASK_VARIABLE, 'all')}"
            for w in launches
            if w.info.role == name
        )
        for name in roles
    ]


@pytest.mark.parametrize(
    ("mask", "devices"),
    [
        ("", ""),
        ("none", ""),
        ("NoDevFiles", ""),
        ("-1", ""),
        ("0,-1,1", "0"),
        ("0,0", ""),
        ("3, 1", "3 1"),
        ("0,9,1", "0"),
        ("0,,1", "0"),
        ("1gpu,02", "1 2"),
        ("GPU-a,GPU-b,0", "GPU-a GPU-b"),
        ("MIG-a,MIG-b", "MIG-a MIG-b"),
    ],
)
def test_a_mask_is_read_as_cuda_reads_it(mask, devices):
    assert (parse_mask(mask, 4), parse_mask(mask, 0)) == (devices.split(), [])


def test_elastic_workers_see_the_devices_of_their_role_and_simple_ones_their_own():
    roles = {"r": role(2), "t": role(2, kind="elastic"), "all": role(1, None), "none": role(1, 0)}
    assert seen(roles) == ["a:2 a:3", "a:0,1 a:0,1", "a:all", "a:"]


def test_the_device_of_the_local_rank_is_the_workers_own():
    assert seen({"t": role(2, 2, kind="elastic")}) == ["a:0,2,1,3 a:0,2,1,3"]
    assert seen({"t": role(2, rank_based_gpu_selection=True)}) == ["a:0,1 a:0,1"]


def test_only_what_a_host_may_see_is_given_out():
    assert seen({"r": role(2)}, env={MASK_VARIABLE: "GPU-x,GPU-y"}) == ["a:GPU-x a:GPU-y"]
    assert seen({"r": role(2)}, job={"global_env": {MASK_VARIABLE: "3,1"}}) == ["a:3 a:1"]
    assert seen({"r": role(2)}, env={MASK_VARIABLE: "5"}, masks={"a": "7"}, **TWO) == ["a:7 b:0"]
    assert seen({"r": role(1, None)}, [Host("a", 1, devices=(1,))], env={MASK_VARIABLE: "4,5"}) == [
        "a:5"
    ]
    with pytest.raises(ConfigError, match="no slot 4"):
        seen({"r": role(1)}, [Host("a", 1, devices=(4,))], env={MASK_VARIABLE: "4,5"})


def test_roles_go_where_devices_are_left():
    gang = role(3, kind="elastic", nproc_per_node=3)
    found = seen({"actor": gang, "critic": gang, "reward": role(2)}, **TWO)
    assert found == ["a:0,1,2 a:0,1,2 a:0,1,2", "b:0,1,2 b:0,1,2 b:0,1,2", "a:3 b:3"]
    assert seen({"small": role(2), "large": role(2, 3)}, **TWO) == ["a:3 b:3", "a:0,1,2 b:0,1,2"]
    assert seen({"t": role(2, kind="elastic", nnodes=2)}, **TWO) == ["a:0 b:0"]
    assert seen({"t": role(5, kind="elastic")}, **TWO)[0].endswith("a:0,1,2,3 b:0")


def test_fractions_share_a_device_and_collocated_ranks_share_theirs():
    assert seen({"r": role(3, 0.5)}) == ["a:0 a:0 a:1"]
    roles = {name: role(4, None, per_group=2) for name in "xyz"}
    assert seen(roles, job={"collocation": [list(roles)]}) == ["a:0 a:1 a:2 a:3"] * 3


def test_a_role_may_choose_for_itself():
    roles = {
        "x": role(1, env={MASK_VARIABLE: "3"}),
        "y": role(1, auto_visible_device=False),
        "z": role(1),
    }
    assert seen(roles) == ["a:3", "a:all", "a:1"]


def test_without_gpus_a_job_runs_unless_it_insists():
    assert seen({"r": role(2)}, gpu_count=0) == ["a:all a:all"]
    with pytest.raises(ConfigError, match="no GPU is found on a"):
        seen({"r": role(2)}, job={"device_type": "GPU"}, gpu_count=0)
    with pytest.raises(ConfigError, match=r"role r \(3 workers.* a 2 of 4"):
        seen({"t": role(2), "r": role(3)})


ROLE = st.tuples(
    st.integers(1, 3),
    st.integers(1, 2),
    st.sampled_from([0.25, 1 / 3, 1, 2]),
    st.sampled_from(["simple", "elastic"]),
)


@given(st.lists(ROLE, min_size=1, max_size=4), st.integers(4, 8))
def test_no_device_is_given_out_more_than_once(shapes, gpus):
    roles = {
        f"r{i}": role(n * k, each, per_group=k, kind=kind)
        for i, (n, k, each, kind) in enumerate(shapes)
    }
    job = parse_job_table({"roles": roles}, [])
    load = Counter()
    found = divide_devices(
        job, [HostCapacity(f"h{n}", devices=list(map(str, range(gpus)))) for n in range(12)]
    )
    for name, spec in job.roles.items():
        assert len(found[name]) == spec.total
        for rank, (host, own) in enumerate(found[name]):
            assert host == found[name][rank - rank % spec.per_group][0]
            load.update({(host, device): spec.resource.accelerator / len(own) for device in own})
    assert max(load.values()) < 1.001


def test_collocation_alone_refuses_no_job():
    job = parse_job_table(
        {"roles": {name: role(4, None) for name in "xy"}, "collocation": [["x", "y"]]}, []
    )
    assert [
        w.env.get(MASK_VARIABLE) for w in make_plan(job, [Host("a", 2)], Facts("j")).launches
    ] == [None] * 8


def test_a_host_gives_no_more_devices_than_it_has_slots():
    assert seen({"r": role(2)}, [Host("a", 1), Host("b", 1)]) == ["a:0 b:0"]


def test_fractions_of_an_elastic_role_share_no_gpu_while_another_host_has_some():
    assert seen({"t": role(6, 0.5, kind="elastic")}, **TWO) == ["a:0,1,2,3 " * 4 + "b:0,1 b:0,1"]


def test_a_head_node_without_gpus_is_not_refused_and_gives_none():
    hosts = TWO | {"probed": {"a": (9, 0), "b": (9, 4)}}
    assert seen({"r": role(2)}, job={"device_type": "GPU", "device_per_node": 4}, **hosts) == [
        "b:0 b:1"
    ]


def test_the_slots_of_a_job_on_cpus_are_no_gpus():
    job = {"device_type": "CPU", "device_per_node": 2}
    assert seen({"r": role(2)}, job=job) == ["a:all a:all"]
    with pytest.raises(ConfigError, match="not enough devices"):
        seen({"r": role(3)}, job=job)
