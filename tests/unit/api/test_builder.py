"""`JobBuilder`: each method, the same job as a file, all mistakes at once, torchrun's command
lines.
"""

import shlex
import threading
from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st
from omegaconf import OmegaConf

from runtime import ConfigError, DLJobBuilder, JobBuilder, Restart
from runtime.job import Entry
from runtime.job_toml import job_from_toml
from runtime.plan.plan import Facts, Host
from runtime.plan.planning import make_plan

EVERYTHING = """
dl_type = "RL"
node_num = 2
device_per_node = 4
device_type = "CPU"
stream_type = "data"
collocation = [["actor", "rollout"]]
config = { lr = 1e-3 }
global_env = { K = "V", L = "W" }
[roles.trainer]
entry = "train.py --x 1"
kind = "elastic"
total = 4
per_group = 2
nnodes = 2
nproc_per_node = 2
env = { A = "1" }
resource = { accelerator = 1 }
restart = { policy = "never", max = 2 }
comm_auto_setup_process_group = false
comm_pre_check = false
[roles.actor]
entry = "pkg.mod:Actor"
auto_visible_device = false
sub_stage = ["a", 1]
[roles.rollout]
entry = "pkg.mod:Rollout"
driver = false
rank_based_gpu_selection = true
node_group_failover = ["rack", 60]
memory_limit = "1.5GB"
"""


def mistakes(builder):
    with pytest.raises(ConfigError) as raised:
        builder.build()
    return str(raised.value).splitlines()


def test_the_builder_and_a_file_say_the_same():
    job = (
        DLJobBuilder()
        .dl_type("rl")
        .node_num(2)
        .device_per_node(4)
        .device_type("cpu")
        .config({"lr": 1e-3})
        .global_env({"K": "V"})
        .with_collocation_all("trainer")
        .role("trainer")
        .train("train.py --x 1")
        .total(4)
        .per_group(2)
        .nnodes(2)
        .nproc_per_node(2)
        .env({"A": "1"})
        .resource({"accelerator": 1})
        .restart(max=2, policy="never")
        .end()
        .actor("pkg.mod", "Actor")
        .disable_ray_auto_visible_device()
        .sub_stage(["a", 1])
        .workload("rollout", "pkg.mod.Rollout")
        .not_driver()
        .rank_based_gpu_selection()
        .enable_node_group_failover("rack", 60)
        .memory_limit("1536 MiB")
        .global_env({"L": "W"})
        .no_setup_process_group()
        .skip_node_check()
        .as_task_stream()
        .as_data_stream()
        .build()
    )
    assert job == job_from_toml(EVERYTHING) == job_from_toml(job.to_toml())
    assert job.roles["actor"].resource.accelerator == 0.5
    assert job.roles["rollout"].memory_limit == 3 << 29
    assert job.roles["trainer"].memory_limit is None


@pytest.mark.parametrize("role", ["trainer", "actor", "rollout", "reference", "reward", "critic"])
def test_the_forms_of_a_simple_role_are_alike(role):
    name = role.title()
    job = JobBuilder().role(role).run(f"m:{name}").build()
    assert job == getattr(JobBuilder(), role)("m", name).build()
    assert job == JobBuilder().workload("m", name).build()
    assert job.roles[role].restart == Restart("one", 0)


def test_a_builder_in_a_variable_stays_at_its_role_and_a_built_job_as_it_was():
    builder, config = JobBuilder(), {"lr": [1]}
    first = builder.config(config).role("a").run("m:f")
    builder.role("b")
    builder.dlrover_run("m.g", nnodes=2, nproc_per_node=3)
    job = first.total(2).build()
    config["lr"].append(2)
    assert ([role.total for role in job.roles.values()], job.config) == ([2, 6], {"lr": [1]})


def test_all_mistakes_come_in_one_error():
    lock = threading.Lock()
    lines = mistakes(
        JobBuilder()
        .total(1)
        .dl_type("DPO")
        .node_num(0)
        .config(3)
        .role("a")
        .train("m:f")
        .total(3)
        .per_group(2)
        .restart(policy="one")
        .resource(gpu=1)
        .role("b")
        .run(lambda: lock)
        .total("2")
        .role("c")
        .run(None)
        .nnodes(2)
        .role("d")
        .role("d")
        .with_collocation("a", "B")
    )
    expected = [
        "total: belongs to a role",
        'dl_type = "DPO"',
        "node_num = 0",
        "config = 3",
        "a.total = 3",
        "a.restart.policy = 'one'",
        "a.resource.gpu: unknown",
        "b.entry: cannot be sent",
        'b.total = "2"',
        "c.entry: None",
        "c.nnodes",
        "d.entry is missing",
        "'d' is defined twice",
        "no role is called 'B'",
    ]
    assert [words for words in expected if words not in "\n".join(lines)] == []
    assert len(lines) == len(expected)


def test_devices_that_the_nodes_do_not_have_are_refused():
    builder = (
        JobBuilder().node_num(1).device_per_node(2).actor("m:f").total(4).rollout("m:f").total(4)
    )
    assert "ask for 4 devices" in mistakes(builder.with_collocation_all())[0]


def test_collocating_all_roles_of_a_job_of_one_changes_nothing():
    assert JobBuilder().actor("m:f").with_collocation_all().build().collocations == ()
    assert (
        "nobody" in mistakes(JobBuilder().actor("m:f").with_collocation_all("actor", "nobody"))[0]
    )


@pytest.mark.parametrize(("key", "meant"), [("num_gpus", "resource"), ("replicas", "total")])
def test_a_key_of_other_launchers_leads_to_ours(key, meant):
    with pytest.raises(ConfigError, match=f"did you mean {meant}"):
        job_from_toml(f'[roles.a]\nentry = "m:f"\n{key} = 1')


def test_collocated_roles_that_fit_their_host_do_so_from_a_file_too():
    job = JobBuilder().actor("m:f").total(4).rollout("m:f").total(4).with_collocation_all().build()
    for same in (job, job_from_toml(job.to_toml())):
        assert len(make_plan(same, [Host("h")], Facts("j", gpu_count=1)).launches) == 8


@dataclass
class Settings:
    layers: list


@pytest.mark.parametrize("config", [Settings([1, 2]), OmegaConf.create({"layers": [1, 2]})])
def test_a_config_keeps_its_type_and_can_be_written(config):
    job = JobBuilder().config(config).run("m:f").build()
    assert job.config.layers == [1, 2]
    assert job_from_toml(job.to_toml()).config == {"layers": [1, 2]}


def test_what_can_be_imported_travels_by_name_and_the_rest_by_value():
    job = JobBuilder().actor(shlex.split).critic(lambda: 1).build()
    assert job.roles["actor"].entry == Entry("object", "shlex:split")
    with pytest.raises(ConfigError, match=r"critic: a job\.toml can only name"):
        job.to_toml()
    data = bytes(65 << 20)
    assert "at most 64" in mistakes(JobBuilder().run(lambda: data))[0]


def test_an_elastic_role_takes_the_hosts_that_it_needs():
    job = JobBuilder().train("m:f").total(4).build()
    plan = make_plan(job, [Host(name, 2) for name in "abc"], Facts("j"))
    assert [launch.info.host for launch in plan.launches] == list("aabb")


@pytest.mark.parametrize("launcher", ["torchrun", "/v/bin/python3 -m torch.distributed.run"])
def test_a_command_line_of_torchrun_is_a_job(launcher):
    line = (
        f"A=1 {launcher} --nnodes=2 \\\r\n"
        " --nproc_per_node 2 --master-port 29500 --rdzv-id 1 t.py --x 'a b'"
    )
    job = JobBuilder.by_run_cmd(line).build()
    role = job.roles["default"]
    assert (role.entry, role.total) == (Entry("script", "t.py", ("--x", "a b")), 4)
    assert (job.global_env, role.env) == ({"A": "1"}, {"MASTER_PORT": "29500"})
    assert (role.kind, role.restart) == ("elastic", Restart("gang", 0))


@given(st.lists(st.text()))
def test_the_arguments_of_a_command_line_stay_as_they_are(words):
    job = JobBuilder.by_run_cmd(shlex.join(["torchrun", "t.py", *words])).build()
    assert job.roles["default"].entry.args == tuple(words)


@pytest.mark.parametrize(
    "line", ["", "ls t.py", "torchrun", "torchrun 't", "torchrun -h", "torchrun --nnodes 0 t.py"]
)
def test_what_is_no_such_command_line_is_refused(line):
    assert mistakes(JobBuilder.by_run_cmd(line))[0].startswith("by_run_cmd: ")


@pytest.mark.parametrize("method", ["env", "global_env"])
@pytest.mark.parametrize("env", [{1: "a"}, {None: 2}, {b"A": "a"}])
def test_a_variable_whose_name_is_no_text_is_refused(method, env):
    (mistake,) = mistakes(getattr(JobBuilder().train("m:f"), method)(env))
    assert mistake.endswith(f"names must be text in quotes ({next(iter(env))!r})")


_METHODS = (
    "dl_type node_num config global_env role run train total per_group nnodes nproc_per_node env "
    "resource restart sub_stage with_collocation with_collocation_all actor"
)
_VALUES = [None, -1, 0, 2, 1.5, True, "", "a", "m:f", "1:2", [], ["a"], {}, {"cpu": 1}, {1: "a"}]


@given(st.lists(st.tuples(st.sampled_from(_METHODS.split()), st.sampled_from(_VALUES)), max_size=6))
def test_any_chain_gives_a_job_that_a_file_can_say_or_a_config_error(calls):
    builder = JobBuilder().train("m:f")
    for method, value in calls:
        builder = getattr(builder, method)(value)
    try:
        job = builder.build()
    except ConfigError:
        return
    assert job_from_toml(job.to_toml()).roles == job.roles


@pytest.mark.parametrize("rest", ["> log", "| tee log", "--lr $LR", '--lr "${LR}"', "&& ls"])
def test_a_command_that_needs_a_shell_is_refused(rest):
    with pytest.raises(ConfigError, match="needs a shell"):
        JobBuilder.by_run_cmd(f"torchrun train.py {rest}").build()
    assert JobBuilder.by_run_cmd(f"torchrun train.py '{rest}'").build().roles[
        "default"
    ].entry.args == (rest,)


def test_a_role_can_be_made_a_driver_explicitly() -> None:
    job = JobBuilder().role("index").run("m:Index").driver().role("loader").run("m:load").build()
    assert [role.is_explicit_driver for role in job.roles.values()] == [True, False]


def test_min_total_is_the_same_in_the_builder_and_in_a_file() -> None:
    built = JobBuilder().rollout("pkg.mod", "Rollout").total(3).min_total(2).not_driver().build()
    assert built.roles["rollout"].min_total == 2
    assert job_from_toml(built.to_toml()).roles == built.roles
