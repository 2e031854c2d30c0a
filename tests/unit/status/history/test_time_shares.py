"""From the samples of some hosts to each role's shares and the timeline, in fake time."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from runtime.base.wait_records import DRAINING
from runtime.diagnosis.activity import Sample
from runtime.diagnosis.worker_state import FetchKind, LoopBottleneck, Pulse
from runtime.errors import WireError
from runtime.job import ActorInfo, Entry, JobSpec, Resource, Restart, RoleSpec
from runtime.status.history import fetch_counts, time_tracker
from runtime.status.history.event_log import JobEvent
from runtime.status.history.time_records import JobTimes, read_times
from runtime.status.history.time_shares import build_time_document, describe_times, sum_job
from runtime.status.history.time_tracker import TimeTracker, find_gpu_claims
from runtime.status.history.timeline import build_timeline
from runtime.status.history.why_screen import format_times
from runtime.status.pulse import IDLE, WORK
from runtime.status.records import JobRecord
from tests.support.worker_process import worker_spec

EPOCH = 1_800_000_000.0
WAIT = ("wait", "items of queue 'samples'")
EVALUATION = ("phase", "evaluation")
BASE_SPEC = worker_spec(Path("/nowhere"), Entry("script", "train.py"))


def make_spec(role="trainer", rank=0, incarnation=0, kind="elastic", mask=None, **role_fields):
    role_fields.setdefault("restart", Restart(policy="gang" if kind == "elastic" else "one"))
    role_spec = RoleSpec(role, kind, BASE_SPEC.entry, **role_fields)
    return replace(
        BASE_SPEC,
        job=JobSpec("demo", {role: role_spec}),
        info=ActorInfo(f"{role}-{rank}", role, rank, local_rank=rank),
        incarnation=incarnation,
        env={} if mask is None else {"CUDA_VISIBLE_DEVICES": mask},
    )


class FakeProcess:
    """A worker whose agent samples it each second."""

    def __init__(self, tracker, spec, now=0, claims=None):
        self.tracker = tracker
        self.name = spec.info.name
        self.now = now
        self.step = None
        self.sums = Counter()
        tracker.open_account(spec, claims or {}, now, EPOCH + now)

    def spend(self, use, seconds, step=None, **counters):
        """Spend some seconds on `use`, and report `step` at their end."""
        for second in range(1, seconds + 1):
            self.now += 1
            self.sums[use] += 1
            if second == seconds and step is not None:
                self.step = step
            pulse = Pulse(self.now, seconds_by_use=dict(self.sums), **counters)
            self.tracker.add_sample(self.name, Sample(self.now, self.step, pulse))

    def train(self, steps):
        for step in steps:
            self.spend(WAIT, 1)
            self.spend(WORK, 1, step)

    def exit(self):
        self.tracker.close_account(self.name, self.now, self.step)


def read(*trackers, problems=()):
    files = [read_times(tracker.encode_news(), with_runs=True) for tracker in trackers]
    return JobTimes(files, list(problems))


def test_a_step_counts_as_reported_after_the_sample_before_it():
    tracker = TimeTracker()
    process = FakeProcess(tracker, make_spec())
    process.spend(WORK, 5, step=1)
    process.spend(WORK, 3)
    assert [each.last_step_after for each in read(tracker).processes] == [EPOCH + 4]


def sum_kinds(times):
    sums = {}
    for role in sum_job(times):
        sums[role.role] = Counter()
        for kind, _, seconds in role.seconds:
            sums[role.role][kind] += round(seconds)
    return sums


def crash_and_resume(first_host, second_host, second_rank=0, kind="elastic"):
    """Crash after step 50, start again 7 s later, and go on from step 21 to step 60."""
    first = FakeProcess(first_host, make_spec(kind=kind))
    first.spend(WORK, 10, collectives_done=1)
    first.train(range(1, 51))
    first.exit()
    spec = make_spec(rank=second_rank, incarnation=1, kind=kind)
    second = FakeProcess(second_host, spec, first.now + 7)
    second.spend(WORK, 10)
    second.train(range(21, 61))
    second.spend(EVALUATION, 100)
    second.exit()


@pytest.mark.parametrize("kind", ["elastic", "simple"])
@pytest.mark.parametrize("has_moved", [False, True])
def test_a_restart_counts_its_gap_its_start_and_its_redone_steps(kind, has_moved):
    hosts = [TimeTracker(), TimeTracker()] if has_moved else [TimeTracker()]
    crash_and_resume(hosts[0], hosts[-1], kind=kind)
    expected = {"start": 12 + 7 + 12, "redone": 2 * 29, "work": 59, "wait": 59, "phase": 100}
    assert sum_kinds(read(*hosts)) == {"trainer": expected}


def test_a_gang_stands_in_for_a_rank_whose_host_is_lost_and_for_one_that_reports_no_steps():
    survivor, spare = TimeTracker(), TimeTracker()
    crash_and_resume(survivor, survivor)
    silent = FakeProcess(spare, make_spec(rank=1, incarnation=1), now=117)
    silent.spend(WORK, 11)
    silent.spend(WORK, 1, collectives_done=1)
    silent.spend(WORK, 78)

    times = read(survivor, spare, problems=["the times of h2 cannot be read: no route"])
    sums = sum_kinds(times)["trainer"]
    assert (sums["start"], sums["redone"]) == (31 + 19, 2 * 58)
    assert format_times(times)[-1] == "  incomplete  the times of h2 cannot be read: no route"


def test_a_rank_that_reports_no_steps_starts_until_the_first_step_of_its_gang():
    host = TimeTracker()
    for rank, first_step in enumerate([1, None]):
        process = FakeProcess(host, make_spec(rank=rank))
        process.spend(WORK, 60, first_step, collectives_done=1)
        process.spend(WAIT, 30)
        process.spend(WORK, 10)
    assert sum_kinds(read(host))["trainer"] == {"start": 2 * 60, "wait": 2 * 30, "work": 2 * 10}


def test_a_process_that_dies_before_its_first_step_has_only_started():
    host = TimeTracker()
    for incarnation, steps in enumerate([range(1, 11), (), range(1, 6), range(1, 13)]):
        process = FakeProcess(host, make_spec(incarnation=incarnation), now=incarnation * 30)
        process.spend(WORK, 3)
        process.train(steps)
        process.exit()
    expected = {"start": 5 + 42 + 22, "redone": 8 + 18, "work": 9 + 2, "wait": 9 + 2}
    assert sum_kinds(read(host))["trainer"] == expected


def test_what_is_not_seen_is_not_called_work():
    host = TimeTracker()
    FakeProcess(host, make_spec("vllm", kind="simple", ready="/health"))
    FakeProcess(host, make_spec("binary", kind="simple"))
    for now in range(1, 11):
        pulse = Pulse(now, seconds_by_use={WORK: now})
        address = ("127.0.0.1", 80) if now >= 4 else None
        host.add_sample("vllm-0", Sample(now, pulse=pulse, server_address=address))
        host.add_sample("binary-0", Sample(now))
    suspended = FakeProcess(host, make_spec("suspended"))
    suspended.spend(WORK, 5)
    suspended.now += 999
    suspended.spend(WORK, 3)
    actor = FakeProcess(host, make_spec("Reward.first.7", kind="simple"))
    actor.spend(WORK, 2)
    actor.spend(IDLE, 9)

    assert sum_kinds(read(host)) == {
        "vllm": {"start": 4, "unknown": 6},
        "binary": {"unknown": 10},
        "suspended": {"work": 7, "unknown": 1000},
        "Reward": {"start": 3, "idle": 8},
    }


@pytest.mark.parametrize(
    ("spec", "role_devices", "installed", "expected"),
    [
        (make_spec(rank=1), [], 4, {"1": 1}),
        (make_spec(rank=1, mask="6,7"), [[], []], 8, {"7": 1}),
        (make_spec(mask=""), [], 8, {}),
        (make_spec(resource=Resource(accelerator=1)), [["0"]], 0, {}),
        (make_spec(resource=Resource(accelerator=0.25)), [["3"]], 4, {"3": 0.25}),
        (make_spec(resource=Resource(accelerator=2)), [["2", "3"]], 4, {"2": 1, "3": 1}),
        (make_spec(kind="simple"), [], 4, {}),
        (make_spec(kind="simple", mask="2", env={"CUDA_VISIBLE_DEVICES": "2"}), [], 4, {"2": 1}),
    ],
)
def test_the_gpus_of_a_worker(spec, role_devices, installed, expected):
    assert find_gpu_claims(spec, role_devices, installed) == expected


def test_a_shared_gpu_counts_once():
    host = TimeTracker()
    actor = FakeProcess(host, make_spec("actor"), claims={"0": 1.0, "1": 1.0})
    critic = FakeProcess(host, make_spec("critic"), claims={"0": 1.0})
    reward = FakeProcess(host, make_spec("reward\x1b"))
    for process in (actor, critic, reward):
        process.spend(WORK, 1800)
    critic.exit()
    actor.spend(WAIT, 1800)

    times = read(host)
    hours = [(role["hours"], role["unit"]) for role in build_time_document(times)["roles"]]
    assert hours == [(1.75, "GPU-hours"), (0.25, "GPU-hours"), (0.5, "worker-hours")]
    assert format_times(times)[2:] == [
        "  critic      15 GPU-minutes: 100 % working",
        "  reward\\x1b  30 worker-minutes: 100 % working",
    ]


def test_the_file_stays_small_and_loses_no_time(monkeypatch):
    monkeypatch.setattr(time_tracker, "MAX_ENDED_PROCESSES", 4)
    monkeypatch.setattr(time_tracker, "MAX_RUNS_PER_HOST", 100)
    host = TimeTracker()
    sizes = []
    now = 0
    for incarnation in range(60):
        process = FakeProcess(host, make_spec(incarnation=incarnation), now + 1)
        process.train(range(incarnation * 5, incarnation * 5 + 10))
        for number in range(80):
            process.spend(("phase", f"{incarnation:02}.{number:02}"), 1)
        process.exit()
        now = process.now
        content = host.encode_news()
        sizes.append(len(content))

    assert host.encode_news() is None
    assert sizes[-1] < 1.05 * sizes[10]
    sums = sum_kinds(JobTimes([read_times(content, with_runs=False)], []))["trainer"]
    assert (sums.total(), sums["phase"], sums["redone"]) == (now - 1, 60 * 80, 59 * 8)


def test_the_slices_of_a_worker_follow_one_another():
    hosts = [TimeTracker(), TimeTracker()]
    crash_and_resume(*hosts)
    events = [
        JobEvent("death", "it died", EPOCH + 110, worker="trainer-0", role="trainer"),
        JobEvent("end", "it ended", EPOCH + 310),
    ]
    job = JobRecord("j", "demo", EPOCH, (), "")
    trace = build_timeline(job, read(*hosts), events)["traceEvents"]

    slices = [event for event in trace if event["ph"] == "X"]
    assert all(one["ts"] + one["dur"] == other["ts"] for one, other in pairwise(slices))
    seconds = Counter()
    for event in slices:
        seconds[event["cat"]] += event["dur"] / 1e6
    assert seconds == {"start": 31, "redone": 58, "work": 59, "wait": 59, "phase": 100}
    names = {event.get("tid"): event["args"]["name"] for event in trace if event["ph"] == "M"}
    assert [names[event["tid"]] for event in trace if event["ph"] == "i"] == ["trainer-0", "events"]


def test_a_later_format_and_a_damaged_file_are_refused():
    with pytest.raises(WireError, match="format 2, which only a later version reads"):
        read_times(msgspec.msgpack.encode({"format": 2, "processes": 1}), with_runs=False)
    with pytest.raises(WireError, match="damaged"):
        read_times(b"\x82", with_runs=False)


@pytest.mark.parametrize(
    ("draining_s", "waiting_share", "cause", "remedy", "is_shown"),
    [
        (1, 0.5, "oldest", "Use more", True),
        (1, 0.15, "oldest", "Use more", False),
        (9, 0.5, "draining", '"keep"', True),
        (9, 0.15, "draining", '"keep"', True),
    ],
)
def test_a_bottleneck_is_stored_and_shown_from_a_fifth_of_the_time_on(
    draining_s, waiting_share, cause, remedy, is_shown
):
    tracker = TimeTracker()
    trainer = FakeProcess(tracker, make_spec())
    bottleneck = LoopBottleneck("oldest", 20.0, waiting_share, waiting_share, "Use more")
    trainer.spend(WORK, 20, bottleneck=bottleneck)
    trainer.exit()
    engine = FakeProcess(tracker, make_spec("engine"))
    engine.spend(WORK, 20 - draining_s, calls_served=1)
    engine.spend(("wait", f"{DRAINING} 'policy'"), draining_s)
    times = read(tracker)
    assert build_time_document(times)["bottlenecks"]["trainer"]["cause"] == cause
    assert format_times(times, min_lost_share=0)[-1].endswith(remedy)
    assert ("bottleneck" in "".join(format_times(times))) == is_shown


def test_why_names_the_backend_of_each_workers_last_process():
    tracker = TimeTracker()
    failed = ("gloo", "it failed")
    for rank, incarnation, backend in [(0, 0, failed), (0, 1, ("NCCL", "")), (1, 0, failed)]:
        engine = FakeProcess(tracker, make_spec("engine", rank, incarnation))
        engine.spend(WORK, 21, calls_served=1, weights_backend=backend)
        engine.exit()
    times = read(tracker)
    assert describe_times(times, min_lost_share=0)[1:] == [
        ("weights", "engine-1: fetched by gloo, since it failed"),
        ("weights", "engine-0: fetched by NCCL"),
    ]
    assert build_time_document(times)["weights_backends"]["engine-1"] == failed


def test_why_counts_the_versions_that_came_whole_in_spite_of_fetching_changes():
    tracker = TimeTracker()
    all_counts = [{"changes": 50, "new_copy": 1}, {"changes": 47, "dense": 2}, {}]
    for rank, counts in enumerate(all_counts):
        engine = FakeProcess(tracker, make_spec("engine", rank))
        engine.spend(WORK, 21, calls_served=1, fetch_counts=counts)
    times = read(tracker)
    assert dict(describe_times(times, min_lost_share=0))["weights"] == (
        "the hosts of engine have fetched 97 versions as changes, and 3 whole: 2 because too many "
        "weights had changed; 1 because the host had no earlier version"
    )
    assert build_time_document(times)["fetch_counts"] == {
        "engine": {"changes": 97, "dense": 2, "new_copy": 1}
    }
    assert "weights" not in dict(describe_times(times))
    assert {"changes", *fetch_counts._REASON_BY_KIND} == set(get_args(FetchKind))
