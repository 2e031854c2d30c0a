"""The document with the verdict, the workers' squares, the waits and the queues."""

from __future__ import annotations

from collections import Counter

from runtime.dashboard.overview import JobSnapshot, build_overview
from runtime.diagnosis.judging import judge
from runtime.diagnosis.verdicts import Culprit, Verdict, WorkerWait
from runtime.status.records import JobStatus
from tests.support.simulated_job import make_large_snapshot, make_worker
from tests.support.simulated_looks import SimulatedWorker, take_looks


def test_512_workers_have_their_conditions_and_two_rows_of_waits() -> None:
    overview = build_overview(make_large_snapshot(), 0)
    conditions = Counter(worker["condition"] for worker in overview["workers"])
    assert conditions == {"culprit": 1, "slow": 1, "waiting": 452, "unknown": 8, "running": 50}
    assert [(row["waiters"]["text"], row["on"]["text"]) for row in overview["waits"]] == [
        ("trainer-[0-204,206-383]", "trainer-205"),
        ("rollout-[0-69]", "trainer-[0-383]"),
    ]
    slow_note, host_note = overview["headline"]["notes"]
    assert slow_note.startswith("trainer-77 on node-09 came last in 94 %")
    assert host_note == "node-60: its agent does not answer"


def test_a_healthy_job_shows_only_long_waits() -> None:
    workers = [
        make_worker("a", 0, waits_for="a collective", wait_s=0.5),
        make_worker("a", 1, waits_for="b.f()", waits_on=("b-0",), wait_s=20.0),
        make_worker("a", 2, state="restarting"),
    ]
    snapshot = JobSnapshot(JobStatus("running", None, 0, {"a": workers}), Verdict("none"))
    overview = build_overview(snapshot, 0)
    conditions = [worker["condition"] for worker in overview["workers"]]
    assert conditions == ["running", "waiting", "starting"]
    assert [row["what"] for row in overview["waits"]] == ["b.f()"]
    assert (overview["headline"]["title"], overview["headline"]["tone"]) == ("Running", "good")


def test_a_job_that_has_ended_in_a_hang_says_so_and_nobody_waits_any_more() -> None:
    wait = WorkerWait("a-1", "call", "a.f()", ["a-0"], 70.0)
    verdict = Verdict("hang", [Culprit("a-0", "h1", 1, "asleep")], [wait])
    workers = [make_worker("a", rank, state="exited") for rank in range(2)]
    overview = build_overview(JobSnapshot(JobStatus("failed", 130, 0, {"a": workers}), verdict), 0)
    assert overview["headline"]["title"] == "Ended: hang"
    assert (overview["job"]["stage"], overview["job"]["was_stopped"]) == ("failed", True)
    assert [worker["condition"] for worker in overview["workers"]] == ["culprit", "ended"]


def test_a_guess_is_called_one_once() -> None:
    workers = [SimulatedWorker("a", rank).run("main", 20 if rank else 10) for rank in range(3)]
    verdict = judge(take_looks(workers), ["a"])
    status = JobStatus("running", None, 0, {"a": [make_worker("a", 0)]})
    guess, *others = build_overview(JobSnapshot(status, verdict), 0)["headline"]["notes"]
    assert "this is a guess" in guess
    assert [note.partition(" (")[0] for note in others] == [
        "a-1 has stalled too",
        "a-2 has stalled too",
    ]


def test_a_worker_that_waits_outside_the_verdict_is_not_shown_as_running() -> None:
    wait = WorkerWait("a-1", "call", "a.f()", ["a-0"], 70.0)
    verdict = Verdict("hang", [Culprit("a-0", "h1", 1, "asleep")], [wait])
    workers = [
        make_worker("a", 0),
        make_worker("a", 1, waits_for="a.f()", waits_on=("a-0",), wait_s=75.0),
        make_worker("a", 2, waits_for="a.g()", waits_on=("a-0",), wait_s=75.0),
    ]
    status = JobStatus("running", None, 0, {"a": workers})
    overview = build_overview(JobSnapshot(status, verdict), 0)
    conditions = [worker["condition"] for worker in overview["workers"]]
    assert conditions == ["culprit", "waiting", "waiting"]
    assert [row["what"] for row in overview["waits"]] == ["a.f()", "a.g()"]


def test_a_declared_phase_is_no_stall_until_it_is_overdue() -> None:
    workers = [make_worker("a", 0, phase="evaluation"), make_worker("a", 1)]
    wait = WorkerWait("a-1", "barrier", "barrier 'end'", ["a-0"], 70.0)

    def describe(kind: str, *culprits: str) -> list[str]:
        verdict = Verdict(kind, [Culprit(name, "h1", 1, "asleep") for name in culprits], [wait])
        status = JobStatus("running", None, 0, {"a": workers})
        overview = build_overview(JobSnapshot(status, verdict), 0)
        return [overview["headline"]["title"], *(each["condition"] for each in overview["workers"])]

    assert describe("stall", "a-0") == ["In a phase", "phase", "waiting"]
    assert describe("stall", "a-0", "a-1") == ["Stalled", "phase", "standing"]
    assert describe("hang", "a-0") == ["Hang", "culprit", "waiting"]
