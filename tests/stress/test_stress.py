"""A short form of `python -m tests.stress`, and histories on which its checks must fire."""

import pytest

from tests.stress import queue_kills
from tests.stress.checks import list_faults
from tests.stress.job import run_stress
from tests.stress.workers import KINDS


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kinds", "round_count", "options"),
    [
        pytest.param(list(KINDS), 2, {}, id="all"),
        pytest.param(["queue", "stream"], 8, {"transport": "zmq"}, id="zmq"),
        pytest.param(["lease", "stream", "lock"], 1, {"kills": True}, id="kills"),
    ],
)
def test_no_cancellation_breaks_a_promise(tmp_path, kinds, round_count, options):
    outcome = run_stress(tmp_path, 1, kinds, round_count, **options)
    assert not outcome.faults, outcome.output
    assert outcome.counts["cancelled"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("kills_producers", [False, True])
def test_every_item_arrives_or_the_job_fails(tmp_path, kills_producers):
    faults, _, output = queue_kills.run_round(
        tmp_path / "job", "1", kills_producers=kills_producers
    )
    assert not faults, output
    assert "owner-0" in (tmp_path / "job" / "kills").read_text()


@pytest.mark.parametrize(
    ("events", "fault"),
    [
        ([("put", (0, 1), True)], "came 0 times"),
        ([("put", (0, 1), False), ("got", (0, 1), False)], "came 1 times"),
        ([("put", (0, 1), None), *[("got", (0, 1), False)] * 2], "came 2 times"),
        ([("got", (0, 2), True), ("got", (0, 1), True)], "out of order"),
        ([("held", 1.0, 5), ("held", 2.0, 5)], "the lock's number"),
        ([("passed", "a", 1.0), ("arrived", "a", 2.0)], "before all had arrived"),
        ([("wrote", 1, True), ("wrote", 1, True), ("counted", 1)], "two writes"),
        ([("counted", 1)], "took effect"),
        ([("shard", 1)], "shard 0 was read 0 times"),
        ([("fault", "left open", "a generator")], "left open"),
    ],
)
def test_the_checks_find_what_is_wrong(events, fault):
    assert fault in list_faults(events)[0]
