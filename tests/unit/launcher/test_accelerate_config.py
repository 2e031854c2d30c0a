"""How accelerate's answer and our own flags make a launch. tests/libraries asks accelerate."""

from dataclasses import replace

import pytest

from runtime.errors import ConfigError
from runtime.launcher import per_node
from runtime.launcher.accelerate_config import (
    AccelerateLaunch,
    add_accelerate_settings,
    apply_accelerate_launch,
)
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.launch_kind import decide_launch_kind
from runtime.launcher.prepare import prepare_plan
from runtime.plan.plan import Facts, LaunchKind
from tests.support.facts import add_launch_kind

ANSWER = AccelerateLaunch(
    env={"FSDP_VERSION": "2", "MASTER_ADDR": "127.0.0.1"},
    is_distributed=True,
    num_processes=4,
    num_machines=1,
    machine_rank=0,
    main_process_ip=None,
    main_process_port=0,
    gpu_ids=None,
)
FILES = {"hostfile": "a slots=4\nb slots=4\n", "env": "FSDP_VERSION=1\n"}


def apply(line, **answer):
    options = parse_options(["--config_file=c.yaml", *line.split(), "t.py"], {})
    return apply_accelerate_launch(options, replace(ANSWER, **answer))


def plan_workers(line, env=None, **answer):
    options = apply(line, **answer)
    facts = Facts("job", files=FILES, env=env or {})
    return prepare_plan(options, add_launch_kind(facts, options)).launches


@pytest.mark.parametrize(
    ("line", "answer", "hosts"),
    [
        ("", {}, "localhost " * 4),
        ("-n 2", {}, "localhost " * 2),
        ("--hosts a,b", {}, "a a b b"),
        ("--hosts a,b --nnodes 2", {}, "a a b b"),
        ("--hosts a,b --nproc-per-node 1", {}, "a b"),
        ("--hosts a,b,c", {"num_machines": 2, "num_processes": 5}, "a a b b"),
        ("", {"num_machines": 2, "hostfile": "hostfile"}, "a a b b"),
        ("", {"num_machines": 2, "hostfile": "hostfile", "include": "a:0@b:1"}, "a b"),
        ("--hosts a,b -n 2", {"is_distributed": False}, "a b"),
    ],
)
def test_the_workers_of_all_hosts_get_the_variables(line, answer, hosts):
    workers = plan_workers(line, **answer)
    assert [worker.info.host for worker in workers] == hosts.split()
    assert {worker.env["FSDP_VERSION"] for worker in workers} == {"2"}
    assert not any("MASTER_ADDR" in worker.env for worker in workers)


@pytest.mark.parametrize(("machines", "hosts"), [(1, "a a a a"), (2, "a a b b")])
def test_an_allocation_gives_as_many_nodes_as_the_config_has_machines(machines, hosts):
    workers = plan_workers("", {"SLURM_JOB_NODELIST": "a,b"}, num_machines=machines)
    assert [worker.info.host for worker in workers] == hosts.split()


def test_machines_meet_at_the_main_process():
    options = apply("", num_machines=2, machine_rank=1, main_process_ip="a", main_process_port=1234)
    assert decide_launch_kind(options, {}) is LaunchKind.PER_NODE
    assert per_node.get_endpoint(options) == ("a", 1234)
    assert (per_node.get_node_rank(options), options.nproc_per_node) == (1, 2)


def test_a_node_rank_is_checked_against_the_machines_of_the_config():
    options = apply("--node-rank 1", num_machines=2, main_process_ip="a")
    assert per_node.get_node_rank(options) == 1
    with pytest.raises(ConfigError, match="--node-rank 2: must be less than accelerate's"):
        apply("--node-rank 2", num_machines=2)


def test_a_plain_process_is_refused_on_several_nodes_of_a_step(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_NODELIST", "a,b")
    monkeypatch.setenv("SLURM_STEP_NODELIST", "a,b")
    with pytest.raises(ConfigError, match="accelerate starts one process"):
        apply("", is_distributed=False)


def test_one_machine_takes_the_port_and_the_gpus():
    worker, _ = plan_workers("", num_processes=2, main_process_port=1234, gpu_ids="2,3")
    assert (worker.env["MASTER_PORT"], worker.env["CUDA_VISIBLE_DEVICES"]) == ("1234", "2,3")


@pytest.mark.parametrize("line", ["-x FSDP_VERSION=1", "--env-file env"])
def test_a_variable_of_the_command_line_wins(line):
    assert plan_workers(line)[0].env["FSDP_VERSION"] == "1"


def test_a_config_that_is_not_distributed_gives_one_plain_process():
    (worker,) = plan_workers("", is_distributed=False)
    assert "RANK" not in worker.env


@pytest.mark.parametrize(
    ("line", "answer", "remedy"),
    [
        ("", {"num_machines": 2}, "name them with --hosts"),
        ("", {"num_machines": 8}, "give --num_processes"),
        ("", {"num_machines": 2, "machine_rank": 2}, "must be less than num_machines"),
        ("--standalone", {"num_machines": 2}, "is one host"),
        ("--hosts a,b", {"is_distributed": False}, "write -n N"),
    ],
)
def test_sizes_that_cannot_be_kept_are_refused(line, answer, remedy):
    with pytest.raises(ConfigError, match=remedy):
        plan_workers(line, **answer)


def test_a_missing_config_is_refused_before_accelerate_is_asked(tmp_path):
    options = parse_options([f"--config_file={tmp_path}/c.yaml", "t.py"], {})
    with pytest.raises(ConfigError, match=r"^--config_file: no such file: .*/c\.yaml$"):
        add_accelerate_settings(options)
