"""Launchers that srun has started: which of them start their own node, and with which key."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from runtime.agent import rendezvous
from runtime.errors import ConfigError
from runtime.launcher import joining, per_node, slurm, slurm_step, step_key
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.prepare import prepare_plan
from runtime.plan.plan import Facts
from tests.support.facts import add_launch_kind


def make_task_env(task, *, nodes="n[1-3]", tasks=3, tasks_per_node=1, step=0, **more):
    """Return the variables of one task of a step, in an allocation of three nodes."""
    node, local_task = divmod(task, tasks_per_node)
    return {
        "SLURM_JOB_ID": "7",
        "SLURM_JOB_NODELIST": "n[1-3]",
        "SLURM_STEP_ID": str(step),
        "SLURM_STEP_NODELIST": nodes,
        "SLURM_STEP_NUM_TASKS": str(tasks),
        "SLURM_PROCID": str(task),
        "SLURM_NODEID": str(node),
        "SLURM_LOCALID": str(local_task),
        "SLURMD_NODENAME": nodes if tasks == 1 else f"n{node + 1}",
        **more,
    }


def complete(line, env):
    return slurm_step.complete_options(parse_options([*line.split(), "t.py"], env), env)


def plan_job(line, env):
    facts = Facts("job", own_names=(env["SLURMD_NODENAME"],), env=env)
    options = complete(line, env)
    return prepare_plan(options, add_launch_kind(facts, options)).begin


@pytest.mark.parametrize(
    "line",
    [
        "",
        "--launcher slurm",
        "--nnodes 2:8",
        "--nnodes 3 --rdzv-backend c10d --rdzv-endpoint login:29500 --rdzv-id 7",
        "--nnodes 3 --rdzv-endpoint localhost:0",
        "--nnodes 3 --master-addr n1 --node-rank 0",
    ],
)
def test_the_tasks_of_a_step_meet_at_its_first_node_in_slurms_order(line):
    envs = [make_task_env(task) for task in range(3)]
    launches = [complete(line, env) for env in envs]

    ((host, _),) = {per_node.get_endpoint(options) for options in launches}
    assert host == "n1"
    assert [options.rdzv_conf["is_host"] for options in launches] == ["1", "0", "0"]
    for options, env in zip(launches, envs, strict=True):
        assert not slurm.is_follower(options, add_launch_kind(Facts("job", env=env), options))
    for task, env in enumerate(envs):
        setup = plan_job(line, env)
        (node,) = setup.nodes
        assert (node.name, node.order, node.has_launcher) == (f"n{task + 1}", task, False)
        assert setup.settings.most == 3


def test_steps_that_run_one_line_at_once_have_their_own_ports_and_keys():
    line = "--nnodes 3 --rdzv-endpoint n1:29500"
    one, other = (complete(line, make_task_env(0, step=step)) for step in (0, 1))
    assert one.rdzv_endpoint != other.rdzv_endpoint
    assert one.slurm_step != other.slurm_step


def test_jobs_that_share_a_step_keep_their_endpoints_and_have_their_own_keys():
    launches = [
        complete(
            f"--nnodes 2 --node-rank {task % 2} --master-addr {first_node}",
            make_task_env(task, nodes="n[1-4]", tasks=4, SLURM_JOB_NODELIST="n[1-4]"),
        )
        for task, first_node in enumerate(["n1", "n1", "n3", "n3"])
    ]
    assert [options.node_rank for options in launches] == [0, 1, 0, 1]
    assert [per_node.get_endpoint(options)[0] for options in launches] == ["n1", "n1", "n3", "n3"]
    names = [options.slurm_step for options in launches]
    assert names[0] == names[1] != names[2] == names[3]


def test_a_port_is_kept_for_hosts_that_have_the_users_key():
    options = complete("--rdzv-endpoint n1:1234", make_task_env(0, RUNTIME_JOB_KEY="k"))
    assert per_node.get_endpoint(options) == ("n1", 1234)


@pytest.mark.parametrize("line", ["--spares 1", "--nnodes 2"])
def test_the_last_nodes_are_the_spares(line):
    setups = [plan_job(line, make_task_env(task)) for task in range(3)]
    assert [(setup.nodes[0].spare, setup.nodes[0].order) for setup in setups] == [
        (False, 0),
        (False, 1),
        (True, None),
    ]
    assert (setups[0].settings.fewest, setups[0].settings.most) == (2, 2)


def test_too_many_spares_are_refused():
    with pytest.raises(ConfigError, match="give srun more nodes"):
        complete("--nnodes 3 --spares 1", make_task_env(0))


@pytest.mark.parametrize(("line", "timeout_s"), [("", 0), ("--join-timeout 9", 9)])
def test_a_lost_node_is_waited_for_only_on_request(line, timeout_s):
    assert plan_job(line, make_task_env(0)).settings.replacement_timeout_s == timeout_s


@pytest.mark.parametrize(("line", "workers"), [("", 8), ("--nproc-per-node 2", 2)])
def test_a_node_gets_a_worker_for_each_gpu_by_default(line, workers):
    assert complete(line, make_task_env(1, SLURM_GPUS_ON_NODE="8")).nproc_per_node == workers


@pytest.mark.parametrize(("gpus", "slots"), [({"SLURM_GPUS_ON_NODE": "8"}, 8), ({}, 1)])
def test_a_job_file_finds_the_slots_that_slurm_has_given(gpus, slots):
    env = make_task_env(1, **gpus)
    options = slurm_step.complete_options(parse_options(["--job", "j.toml"], env), env)
    files = {"j.toml": '[roles.train]\nkind = "elastic"\nentry = "t.py"\ntotal = 3\n'}
    facts = Facts("job", own_names=("n2",), env=env, files=files)
    plan = prepare_plan(options, add_launch_kind(facts, options))
    assert [node.slots for node in plan.begin.nodes] == [slots]


def test_tasks_that_nnodes_counts_are_nodes_as_under_torchrun():
    envs = [make_task_env(task, tasks=6, tasks_per_node=2) for task in range(6)]
    launches = [complete("--nnodes 6", env) for env in envs]
    assert [options.node_rank for options in launches] == list(range(6))
    assert [options.rdzv_conf["is_host"] for options in launches].count("1") == 1


@pytest.mark.parametrize(
    ("address", "host"), [("--master-addr n2", "n2"), ("--master-addr localhost", "n1"), ("", "n1")]
)
def test_a_loop_of_steps_keeps_its_node_ranks_and_its_address(address, host):
    launches = [
        complete(
            f"--nnodes 3 --node-rank {rank} {address}",
            make_task_env(0, nodes=node, tasks=1, step=rank),
        )
        for rank, node in enumerate(["n2", "n1", "n3"])
    ]
    assert [options.node_rank for options in launches] == [0, 1, 2]
    ((endpoint_host, _),) = {per_node.get_endpoint(options) for options in launches}
    assert endpoint_host == host
    (name,) = {options.slurm_step for options in launches}
    assert name


@pytest.mark.parametrize(
    ("line", "env"),
    [
        ("--nnodes 3 --node-rank 0", make_task_env(0, step=4294967290)),
        ("--nnodes 3", make_task_env(0, nodes="n1", tasks=1)),
        ("", make_task_env(0, nodes="n1", tasks=1)),
        ("", make_task_env(0, tasks=6, tasks_per_node=2)),
        ("", make_task_env(0, SLURM_PTY_PORT="1")),
        ("--standalone", make_task_env(0)),
        ("--launcher local", make_task_env(0)),
        ("--hosts slurm", make_task_env(0)),
        ("--exclude n2", make_task_env(0)),
        ("-n 5", make_task_env(0)),
    ],
)
def test_other_launches_stay_as_they_are(line, env):
    assert complete(line, env) == parse_options([*line.split(), "t.py"], env)


@pytest.mark.parametrize(
    ("public_key", "job_key", "is_other"),
    [("01", "k", False), ("", "k", False), ("02", "k", True), ("02", "drawn anew", True)],
)
async def test_a_task_does_not_wait_for_the_end_of_its_next_launch(public_key, job_key, is_other):
    def offer(reader, writer):
        writer.write(
            rendezvous.seal_line(1, rendezvous.JobOffer("7", "t", public_key, ""), job_key)
        )
        writer.close()

    ended_job = SimpleNamespace(security=(b"\x01", b""), rendezvous_key="k")
    async with await asyncio.start_server(offer, "127.0.0.1", 0) as server:
        endpoint = server.sockets[0].getsockname()
        assert await asyncio.to_thread(joining._serves_other_job, endpoint, ended_job) is is_other


# The key


@pytest.fixture
def enter_node(tmp_path, monkeypatch):
    """Give this process the named folders of a node without srun, and return its launch."""
    monkeypatch.setenv("PATH", str(tmp_path))

    def enter_node(home, cwd):
        for name in (home, cwd):
            (tmp_path / name).mkdir(exist_ok=True)
        monkeypatch.setenv("HOME", str(tmp_path / home))
        monkeypatch.chdir(tmp_path / cwd)
        env = make_task_env(0, step=os.getpid())
        return complete("", env), Facts("job", cwd=os.getcwd(), env=env)

    return enter_node


@pytest.mark.parametrize("folders", [("home", "other"), ("other", "work")])
async def test_one_shared_folder_brings_the_key_and_nothing_stays(enter_node, tmp_path, folders):
    key = await step_key.create(*enter_node("home", "work"))
    assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("*/.*")} == {0o600}
    assert await step_key.fetch(*enter_node(*folders)) == key

    await step_key.remove(*enter_node("home", "work"))
    assert not list(tmp_path.glob("*/.*"))


@pytest.mark.parametrize(
    "spoil",
    [os.unlink, lambda path: path.chmod(0o644), lambda path: path.write_text("")],
    ids=["missing", "readable by others", "empty"],
)
async def test_a_node_without_a_private_key_is_told_the_remedy(enter_node, tmp_path, spoil):
    launch = enter_node("home", "home")
    await step_key.create(*launch)
    (path,) = tmp_path.glob("home/.*")
    spoil(path)
    with pytest.raises(ConfigError, match="export RUNTIME_JOB_KEY="):
        await step_key.fetch(*launch)
    await step_key.remove(*launch)
