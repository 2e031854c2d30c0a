"""The document with the verdict, the workers' squares, the waits and the queues."""

from __future__ import annotations

from collections import Counter

from runtime.dashboard.overview import JobSnapshot, build_overview
from runtime.diagnosis.verdicts import Culprit, Verdict
from runtime.status.records import JobStatus
from tests.support.simulated_job import make_large_snapshot, make_worker


def test_512_workers_have_their_conditions_and_two_rows_of_waits() -> None:
    overview = build_overview(make_large_snapshot(), 0)
    conditions = Counter(worker["condition"] for worker in overview["workers"])
    assert conditions == {"culprit": 1, "slow": 1, "waiting": 452, "unknown": 8, "running": 50}
    assert [(row["waiters"]["text"], row["on"]["text"]) for row in overview["waits"]] == [
        ("trainer-[0-204,206-383]", "trainer-205"),
        ("rollout-[0-69]", "trainer-[0-383]"),
    ]
    assert overview["headline"]["notes"] == ["node-60: its agent does not answer"]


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


def test_a_guess_is_called_one() -> None:
    verdict = Verdict("hang", [Culprit("a-0", "h1", 1, "asleep")], is_guess=True)
    status = JobStatus("running", None, 0, {"a": [make_worker("a", 0)]})
    (note,) = build_overview(JobSnapshot(status, verdict), 0)["headline"]["notes"]
    assert "This is a guess" in note
