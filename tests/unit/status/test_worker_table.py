"""What an agent knows of its workers reaches the status, and its screen stays readable."""

import json

import pytest

from runtime.base.text.columns import count_columns
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.verdicts import Culprit, SlowRank, Verdict
from runtime.status import overview, screens
from runtime.status.records import GpuStatus, HostStatus, JobStatus, WorkerStatus

GIB = 2**30


def make_status(verdict_line="", **fields):
    items = ("trainer-0", "trainer", 0, "node-017", 48240, "running", None, 0, 0.1, 1200, 62.0, "")
    worker = WorkerStatus(
        *items,
        metrics={"loss": 1.73},
        cpu_percent=101.2,
        memory_bytes=3 * GIB,
        gpu_percent=98.0,
        gpu_memory_bytes=61 * GIB,
        step_age_s=62.0,
        waits_for="all_reduce #9120",
        waits_on=("trainer-5",),
        wait_s=61.0,
    )
    gpus = (GpuStatus(0, 98.0, 61 * GIB, 80 * GIB), GpuStatus(1, 3.0, None, 80 * GIB))
    host = HostStatus("node-017", 5, 0.1, gpus=gpus)
    roles = {"trainer": [worker._replace(**fields)]}
    return JobStatus(
        "running", None, 0, roles, "j", hosts=(host,), verdict="hang", verdict_line=verdict_line
    )


def test_at_100_columns_the_workers_get_two_tables_and_nothing_is_cut():
    status = make_status("no progress for 62 s, held up by trainer-5")
    assert screens.format_status(status, 0.0, 100).splitlines() == [
        "job j: running",
        "hang       no progress for 62 s, held up by trainer-5",
        "",
        "host      agent pid  heartbeat  gpus",
        "node-017  5          0 s ago    2: 3-98 %, 61.0 of 80.0 GiB",
        "",
        "worker     host      pid    state    cpu    memory   gpu",
        "trainer-0  node-017  48240  running  101 %  3.0 GiB  98 %, 61.0 GiB",
        "",
        "worker     step  age        waits for                                metrics",
        "trainer-0  1200  1 min 2 s  trainer-5: all_reduce #9120 (1 min 1 s)  loss=1.73",
    ]
    assert screens.format_status(status, 0.0, 160).count("trainer-0") == 1


def test_the_users_text_stays_text():
    odd = "\x1b[2J\n\udc80\u202e評価" * 5
    status = make_status(odd, phase=odd, waits_for=odd, metrics={odd: float("nan")}, cause=odd)
    status = status._replace(name=odd[:8], reason=odd[:4])
    lines = screens.format_status(status, 0.0, 100).split("\n")
    assert all(line.isprintable() and count_columns(line) <= 100 for line in lines)
    document = json.loads(json.dumps(screens.to_json_data(status), allow_nan=False))
    assert document["roles"]["trainer"][0]["phase"] == document["verdict_line"] == odd


@pytest.mark.parametrize(
    ("fields", "stuck_s"),
    [
        ({}, None),
        ({"idle_s": 40.0, "step": 3}, 40.0),
        ({"idle_s": 40.0, "collectives_done": 9}, 40.0),
        ({"idle_s": 40.0, "calls_served": 9}, None),
        ({"idle_s": 40.0, "calls_served": 9, "serving_s": 2.0}, 2.0),
        ({"serving_s": 2.0}, 2.0),
    ],
)
def test_only_a_worker_that_has_work_is_stuck(fields, stuck_s):
    activity = WorkerActivity("t-0", "t", 0, "h1", 7, **fields)
    assert overview._derive_stuck_seconds(activity) == stuck_s


CULPRITS = [Culprit("t-5", "h2", 7, "asleep")]
SLOW_RANKS = [SlowRank("t-5", "h2", 0.94, 0.11), SlowRank("t-6", "h2", 0.9, 0.1)]


@pytest.mark.parametrize(
    ("verdict", "line"),
    [
        (Verdict("none", summary="nothing has stalled"), ""),
        (Verdict("hang", CULPRITS, summary="no progress"), "no progress, held up by t-5"),
        (
            Verdict("hang", CULPRITS, summary="no progress", is_guess=True),
            "no progress, probably held up by t-5",
        ),
        (Verdict("deadlock", CULPRITS, summary="deadlock"), "deadlock: t-5"),
        (
            Verdict("slow", slow_ranks=SLOW_RANKS, summary="t-5 came last"),
            "t-5 came last; also t-6",
        ),
    ],
)
def test_a_verdict_becomes_one_line(verdict, line):
    assert overview._describe_verdict(verdict) == line


def make_large_status(host_count):
    """Return the status of a healthy job with eight workers on each host."""
    small = make_status(waits_on=(), wait_s=None)
    (worker,) = small.roles["trainer"]
    hosts = [small.hosts[0]._replace(host=f"h{n}", master=n == 0) for n in range(host_count)]
    workers = [
        worker._replace(name=f"trainer-{rank}", host=f"h{rank // 8}", step=1200 + rank % 2)
        for rank in range(8 * host_count)
    ]
    return small._replace(hosts=tuple(hosts), roles={"trainer": workers})


@pytest.mark.parametrize("host_count", [20, 1000])
def test_a_large_job_has_a_row_for_each_kind_of_host_and_of_worker(host_count):
    status = make_large_status(host_count)
    workers = status.roles["trainer"]
    workers[9] = workers[9]._replace(state="failed", cause="SIGKILL")
    workers[20] = workers[20]._replace(metrics={"loss": float("nan")})
    lines = screens.format_status(status, 0.0, 300).splitlines()

    _, _, _, master, hosts, _, _, healthy, failed, diverged = lines
    assert (master.split()[0], master.split()[-1]) == ("h0", "master")
    assert hosts.startswith(f"h1, h2 and {host_count - 3} more")
    assert healthy.startswith(f"trainer-[0-8,10-19] and {8 * host_count - 21} more")
    assert "1200..1201" in healthy
    assert (failed.split()[:4], failed.split()[-1]) == (
        ["trainer-9", "h1", "48240", "failed"],
        "SIGKILL",
    )
    assert (diverged.split()[0], diverged.split()[-1]) == ("trainer-20", "loss=nan")


def test_of_too_many_kinds_of_workers_those_in_trouble_are_shown():
    status = make_large_status(20)
    workers = status.roles["trainer"]
    workers[:] = [worker._replace(waits_on=(worker.name,)) for worker in workers]
    workers[-1] = workers[-1]._replace(state="failed")
    lines = screens.format_status(status, 0.0, 300).splitlines()
    assert lines[-33].startswith("trainer-159")
    assert lines[-1] == "… 128 more, which `status --json` lists"
