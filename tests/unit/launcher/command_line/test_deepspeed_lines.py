"""With `--as-deepspeed`, the workers get what they would get from `deepspeed`."""

import pytest

from runtime.errors import ConfigError
from runtime.launcher import slurm_step
from runtime.launcher.command_line.options import parse_options
from runtime.launcher.prepare import prepare_plan
from runtime.plan.plan import Facts
from runtime.plan.worker_env import WorkerStart, make_worker_env
from tests.support.facts import add_launch_kind


def list_envs(line, **env):
    """Return each worker's variables, for a launch on a machine with four GPUs."""
    options = slurm_step.complete_options(parse_options(line.split(), env), env)
    facts = Facts("job", env=env, gpu_count=4, files={"hosts": "a slots=2\nb slots=1"})
    launches = prepare_plan(options, add_launch_kind(facts, options)).launches
    return [make_worker_env(launch.env, env, WorkerStart()) for launch in launches]


@pytest.mark.parametrize(
    ("line", "args"),
    [
        ("--as-deepspeed t.py --lr 1", ("--local_rank=${local_rank}", "--lr", "1")),
        ("--as-deepspeed --module t", ("--local_rank=${local_rank}",)),
        ("--as-deepspeed --no_local_rank t.py --lr 1", ("--lr", "1")),
        ("--num_gpus 2 t.py --deepspeed", ("--deepspeed",)),
    ],
)
def test_the_local_rank_is_the_first_argument_only_on_request(line, args):
    assert parse_options(line.split(), {}).entry.args == args


def test_the_workers_get_its_variables_and_not_torchruns_defaults():
    envs = list_envs("--as-deepspeed --hostfile hosts t.py")
    names = ("LOCAL_SIZE", "CROSS_RANK", "CROSS_SIZE", "CUDA_VISIBLE_DEVICES")
    assert [[env[name] for name in names] for env in envs] == [
        ["2", "0", "2", "0,1"],
        ["2", "0", "2", "0,1"],
        ["1", "1", "2", "0"],
    ]
    unwanted = {"OMP_NUM_THREADS", "TORCH_NCCL_ASYNC_ERROR_HANDLING", "RUNTIME_AS_DEEPSPEED"}
    assert not unwanted & set(envs[0])


@pytest.mark.parametrize(
    ("options", "env", "masks"),
    [
        ("", {}, ["0,1,2,3"] * 4),
        ("", {"SLURM_JOB_NODELIST": "a,b"}, ["0,1,2,3"] * 4),
        ("--num_gpus 2", {}, ["0,1"] * 2),
        ("--include localhost:1,3", {}, ["1,3"] * 2),
        ("--num_gpus 1", {"CUDA_VISIBLE_DEVICES": "4,5,6,7"}, ["4"]),
    ],
)
def test_each_chosen_gpu_of_this_machine_gets_a_worker(options, env, masks):
    envs = list_envs(f"--as-deepspeed {options} t.py", **env)
    assert [env["CUDA_VISIBLE_DEVICES"] for env in envs] == masks


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("deepspeed t.py", "write --as-deepspeed"),
        ("--as-deepspeed --no_ssh t.py", "--node_rank"),
        ("--as-deepspeed --enable_each_rank_log logs t.py", "write --log-dir"),
        ("--as-deepspeed --job job.toml", "cannot be used with --job"),
    ],
)
def test_a_refusal_has_its_remedy(line, remedy):
    with pytest.raises(ConfigError, match=remedy):
        parse_options(line.split(), {})


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--as-deepspeed", ("new", "2")),
        ("--as-deepspeed --master_port 3000", ("new", "3000")),
        ("", ("old", "1")),
    ],
)
def test_the_jobs_address_wins_over_that_of_an_env_file(flags, expected):
    options = parse_options(f"{flags} -n 1 --env-file saved t.py".split(), {})
    facts = Facts("job", gpu_count=1, files={"saved": "MASTER_ADDR=old\nMASTER_PORT=1"})
    [launch] = prepare_plan(options, facts).launches
    env = make_worker_env(launch.env, {}, WorkerStart(master_addr="new", master_port=2))
    assert (env["MASTER_ADDR"], env["MASTER_PORT"]) == expected
