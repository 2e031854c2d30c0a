"""Run every way of sending weights on NVIDIA's NCCL, between test hosts and with kills.

This needs root, and torch's CUDA build for the emulated driver. The file's name keeps any other
run of pytest from collecting it. `-s` shows what each worker of the long run uses:

    tox run -e newest -- -s tests/by_hand/nccl/check_ways.py
"""

import json
import re
from collections import defaultdict
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.group_jobs import describe_waiting_engine
from tests.support.hosts_job import HostsJob
from tests.support.mock_cuda import mock_cuda_env
from tests.support.mock_cuda.jobs import IsolatedJob, describe_role

PROGRAM = Path(__file__).with_name("ways.py")
TIMEOUT_S = 900
NOISE = ("Exception raised from", "Traceback", "entire process down", "by gloo")

# A leak of one descriptor, thread or bucket in each version exceeds these limits.
# Python's allocator and the pools of threads need the room that they leave.
MAX_RSS_GROWTH_BYTES = 4 * 2**20
MAX_COUNT_GROWTH = 4

pytestmark = pytest.mark.timeout(TIMEOUT_S + 100)


def describe_job(engine_counts, *, trainer_count, versions, kills, has_test_hosts=True):
    """Return job.toml for `ways.py`. Without test hosts, each role stands for a host."""
    env = {
        "ENGINE_COUNTS": json.dumps(engine_counts),
        "TRAINER_COUNT": str(trainer_count),
        "VERSIONS": str(versions),
        "KILLS": kills,
        # On a busy machine, connecting can exceed the default limit.
        "RUNTIME_WEIGHTS_STALL_TIMEOUT_S": "120",
    }

    def describe(role, count, fetch="each", **settings):
        return describe_role(
            role,
            PROGRAM,
            host=None if has_test_hosts else role,
            env=env | {"RUNTIME_WEIGHTS_FETCH": fetch},
            total=count,
            restart={"max": 2},
            **settings,
        )

    tables = [describe("trainer", trainer_count, kind="elastic", per_group=trainer_count)]
    for way, count in engine_counts.items():
        fetch = way if way in ("host", "changes") else "each"
        tables.append(describe(way, count, fetch, per_group=min(count, 2)))
    return "".join(tables)


def assert_passed(job, engine_counts, *, trainer_count, kill_count):
    """Wait for the job, and assert that all its workers have passed quietly."""
    assert job.wait(TIMEOUT_S) == 0, job.describe()
    worker_count = trainer_count + sum(engine_counts.values())
    assert job.out.count("passed") == worker_count, job.describe()
    assert job.out.count("killed in a transfer") == kill_count, job.describe()
    for way in engine_counts:
        assert f"{way} has used NCCL" in job.out, job.describe()
    for noise in NOISE:
        assert noise not in job.err, job.describe()


def launch_on_hosts(hosts, folder, description, gpus_per_host):
    """Start a job. Its trainers must fill a host, so that no engine is placed beside them."""
    job_file = folder / "job.toml"
    job_file.write_text(description)
    slots = [f"{host}:{gpus_per_host}" for host in hosts.names]
    options = ["--hosts", ",".join(slots), "--job", job_file]
    # Importing peft makes this folder, which in a host's /tmp would count as left by the job.
    env = mock_cuda_env(gpus_per_host) | {"TORCHINDUCTOR_CACHE_DIR": str(folder / "inductor")}
    return closing(HostsJob(hosts, *options, cwd=folder, env=env))


@pytest.mark.parametrize(
    ("engine_counts", "kill_count"),
    [
        pytest.param({"host": 2, "changes": 2, "sharded": 2, "each": 1}, 5, id="loaders"),
        pytest.param({"peer": 2, "adapter": 1, "inflight": 1}, 5, id="models"),
    ],
)
def test_values_are_exact_while_either_side_dies(hosts, tmp_path, engine_counts, kill_count):
    description = describe_job(engine_counts, trainer_count=2, versions=8, kills="engine trainer")
    with launch_on_hosts(hosts, tmp_path, description, gpus_per_host=2) as job:
        assert_passed(job, engine_counts, trainer_count=2, kill_count=kill_count)
        job.assert_nothing_left()


def test_usage_stays_level_for_200_versions(hosts, tmp_path):
    engine_counts = {"each": 8}
    description = describe_job(engine_counts, trainer_count=4, versions=200, kills="engine")
    with launch_on_hosts(hosts, tmp_path, description, gpus_per_host=4) as job:
        assert_passed(job, engine_counts, trainer_count=4, kill_count=1)
        job.assert_nothing_left()

    histories = defaultdict(list)
    for report in map(json.loads, re.findall(r"usage: (.*)", job.out)):
        for quantity, value in report["usage"].items():
            histories[report["worker"], quantity].append(value)
    assert len({worker for worker, _ in histories}) == 12

    grown = {}
    for (worker, quantity), values in sorted(histories.items()):
        print(worker, quantity, *values)
        if values[-1] - values[0] > choose_max_growth(quantity):
            grown[worker, quantity] = values
    assert not grown


def test_32_engines_update_beside_one_that_waits_and_one_that_is_killed(tmp_path):
    (tmp_path / "job.toml").write_text(describe_waiting_engine(31, with_kill=True))
    with closing(IsolatedJob(["--job", "job.toml"], cwd=tmp_path, env=mock_cuda_env(2))) as job:
        assert job.wait(TIMEOUT_S) == 0, job.describe()
        assert job.out.count("updated by NCCL") == 32, job.describe()
        assert "SIGKILL" in job.err
        for noise in NOISE:
            assert noise not in job.err, job.describe()


def choose_max_growth(quantity):
    if quantity.endswith("rss_bytes"):
        return MAX_RSS_GROWTH_BYTES
    return 0 if quantity.endswith("bytes") else MAX_COUNT_GROWTH
