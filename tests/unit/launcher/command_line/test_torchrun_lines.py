"""What torchrun's own parser accepts is accepted here, and means the same."""

import argparse

import pytest
from torch.distributed.run import get_args_parser

from runtime.job import Entry
from runtime.launcher import slurm_step
from runtime.launcher.command_line.foreign_flags import complete_torchrun_name
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.connections import addresses
from runtime.launcher.prepare import prepare_plan
from runtime.plan.plan import Facts
from runtime.plan.worker_env import WorkerStart, make_worker_env
from tests.support.facts import add_launch_kind

PARSER = get_args_parser()
ACTIONS = [
    action
    for action in PARSER._actions
    if action.option_strings and action.dest not in ("help", "print_completion")
]
VALUES = {"rdzv_backend": "c10d", "rdzv_conf": "timeout=1", "node_rank": "0"}


def parse(line, **env):
    return parse_options(line.split(), env)


def list_arguments(action):
    """Return each way to give the option a value: one for a switch, and one for each choice."""
    if action.nargs == 0:
        return [[]]
    return [[value] for value in action.choices or [VALUES.get(action.dest, "1")]]


def is_accepted_by_torchrun(argv):
    try:
        PARSER.parse_args(argv)
    except (SystemExit, argparse.ArgumentError):
        return False
    return True


@pytest.mark.parametrize("action", ACTIONS, ids=lambda action: action.dest)
def test_each_option_is_accepted_under_each_name_and_abbreviation(action):
    for arguments in list_arguments(action):
        expected = parse_options([action.option_strings[-1], *arguments, "train"], {})
        assert expected.entry.target == "train"
        for name in action.option_strings:
            prefixes = [name[:length] for length in range(3, len(name))]
            for spelling in (name, *prefixes):
                argv = [spelling, *arguments, "train"]
                # --np is mpirun's, and on one host it means the same.
                if spelling != "--np" and is_accepted_by_torchrun(argv):
                    assert parse_options(argv, {}) == expected, argv


def test_the_table_of_abbreviations_knows_every_option():
    for action in PARSER._actions:
        for name in filter(lambda name: name.startswith("--"), action.option_strings):
            assert complete_torchrun_name(name.replace("_", "-")), name


@pytest.mark.parametrize(
    ("line", "plain_line"),
    [
        ("--nnode=1 --nproc 2", "--nnodes 1 --nproc-per-node 2"),
        ("--t 3", "--tee 3"),
        ("--rdzv-endpoint= --rdzv-id= --master-addr= --local-ranks-filter= --role= --log-dir=", ""),
        ("--rdzv-conf is_host=on", "--rdzv-conf is_host=1"),
        ("--rdzv-conf is_host=F", "--rdzv-conf is_host=0"),
        ("--start-method forkserver", "--start-method fork"),
        ("--standalone --nnodes 1:4", "--standalone --nnodes 1"),
        ("--rdzv-backend c10d --node-rank 3", "--rdzv-backend c10d"),
        ("-t 0:1,0:2", "-t 0:2"),
        ("--run-path --no-python -m", ""),
        ("--log-line-prefix-template ${hostname}$x$rank:", "--log-prefix ${host}$$x${rank}:"),
    ],
)
def test_a_line_of_torchrun_means_the_same_as_a_plain_one(line, plain_line):
    assert parse(f"{line} t.py") == parse(f"{plain_line} t.py")


def test_a_role_that_is_no_name_labels_the_workers_of_the_default_role():
    (launch,) = prepare_plan(parse("--role gpu-17: t.py"), Facts("job")).launches
    assert (launch.info.role, launch.env["ROLE_NAME"]) == ("default", "gpu-17:")


def test_any_text_gives_a_job_id_of_its_own_that_can_name_a_folder():
    texts = ["a/b", "a:b", "a_b", "..", "x" * 70, "x" * 71]
    ids = [parse(f"--rdzv-id {text} t.py").job_id for text in texts]
    assert len(set(ids)) == len(texts)
    assert ids[2] == "a_b"
    assert not any("/" in job_id or job_id[0] == "." or len(job_id) > 64 for job_id in ids)


def test_our_torchrun_starts_only_its_own_node_and_reads_the_line_as_torchs_does():
    options = parse("--as-torchrun t.py -- --r=16", PYTHON_EXEC="/opt/python")
    assert options.entry == Entry("script", "t.py", ("--r=16",))
    assert options.python == "/opt/python"

    allocation = {"SLURM_JOB_NODELIST": "a,b", "SLURM_GPUS_ON_NODE": "8"}
    options = slurm_step.complete_options(options, allocation)
    plan = prepare_plan(options, add_launch_kind(Facts("job", env=allocation), options))
    assert [launch.info.host for launch in plan.launches] == ["localhost"]

    under_srun = parse("--as-torchrun --nnodes 2 t.py", SLURM_STEP_NODELIST="a,b")
    assert (under_srun.launcher, under_srun.nproc_per_node) == (None, 1)


@pytest.mark.parametrize(("mask", "expected"), [(None, ["0", "1"]), ("3,5", ["3", "5"])])
def test_with_virtual_local_ranks_each_worker_has_its_gpu_as_device_0(mask, expected):
    inherited = {"CUDA_VISIBLE_DEVICES": mask} if mask else {}
    options = parse("--nproc-per-node 2 --virtual-local-rank t.py")
    plan = prepare_plan(options, Facts("job", env=inherited, gpu_count=2))
    envs = [make_worker_env(launch.env, inherited, WorkerStart()) for launch in plan.launches]
    assert [env["CUDA_VISIBLE_DEVICES"] for env in envs] == expected
    assert [env["LOCAL_RANK"] for env in envs] == ["0", "0"]


async def test_local_addr_may_be_a_name_of_the_host(monkeypatch):
    addresses_by_name = {"node-ib": ["10.1.0.1"], "node": ["127.0.1.1"], "other": ["10.1.0.2"]}

    async def resolve_name(name, timeout_s):
        return addresses_by_name.get(name, [])

    monkeypatch.setattr(addresses, "resolve_name", resolve_name)
    monkeypatch.setattr(addresses, "list_interfaces", lambda: [("ib0", "10.1.0.1")])
    assert await addresses.resolve_own_names(["node-ib"]) == ("10.1.0.1",)
    assert await addresses.resolve_own_names(["node"]) == ()
    assert await addresses.resolve_own_names(["ib0", "eth9", "other"]) == ("ib0", "eth9", "other")


@pytest.mark.parametrize(
    ("line", "arguments"),
    [
        ("--standalone -m train -- --depth=24 -- x", "--depth=24 -- x"),
        ("--hosts a,b --nproc_per_node=8 t.py -- -i sft", "-i sft"),
        ("--nproc-per-node 2 t.py --", ""),
        ("--nproc-per-node 2 t.py -- -- --flag", "-- --flag"),
        ("--nproc-per-node 2 t.py -- command", "-- command"),
        ("--nproc-per-node 2 --no-python grep -- -x", "-- -x"),
        ("--nproc-per-node 2 t.py -- -x.txt", "-- -x.txt"),
        ("--log-dir logs t.py -- --trace", "-- --trace"),
        ("-n 2 t.py -- --depth=24", "-- --depth=24"),
    ],
)
def test_the_dashes_that_hide_options_from_torchrun_are_dropped(line, arguments):
    assert list(parse(line).entry.args) == arguments.split()


def test_python_exec_counts_in_a_line_of_torchrun():
    assert parse("--standalone t.py", PYTHON_EXEC="/opt/python").python == "/opt/python"
    assert parse("-n 2 t.py", PYTHON_EXEC="/opt/python").python is None


def test_a_switch_that_a_variable_turns_off_conflicts_with_nothing():
    assert parse("true", PET_NO_PYTHON="1", PET_MODULE="0").entry.form == "program"
    assert parse("train", PET_NO_PYTHON="0", PET_MODULE="1").entry.form == "module"
    assert parse("", RUNTIME_JOB="job.toml", PET_VIRTUAL_LOCAL_RANK="0").job_file == "job.toml"


@pytest.mark.parametrize(
    ("flags", "prefix"),
    [("", "${role}/${rank}"), ("--log-prefix x", "x"), ("--no-tag-output", None)],
)
def test_the_variable_for_log_prefixes_yields_only_to_flags(flags, prefix):
    options = parse(f"{flags} t.py", TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE="${role_name}/${rank}")
    assert options.log_prefix == prefix
