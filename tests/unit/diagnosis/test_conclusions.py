"""How much is said of what the judge has found."""

from __future__ import annotations

import pytest

from runtime.diagnosis.conclusions import conclude
from runtime.diagnosis.screens import format_verdict
from runtime.diagnosis.stalls import Announcement, Stall
from runtime.diagnosis.worker_state import ThreadStack
from tests.support.simulated_looks import in_user_code, make_role, make_waiting_trainers, take_looks


@pytest.mark.parametrize(
    ("announcement", "kind"),
    [("box", "hang"), ("facts", "stall"), ("facts if lasting", "stall"), ("nothing", "none")],
)
def test_only_proof_needs_no_patience(announcement: Announcement, kind: str) -> None:
    stalls = [Stall("trainer", 60, 60, announcement)]
    trainers = make_waiting_trainers(3, late=1)
    assert conclude(take_looks(trainers), stalls).verdict == kind
    trainers[1].enter("barrier")
    assert conclude(take_looks(trainers), stalls).verdict == "mismatch"
    trainers[1].stop()
    assert conclude(take_looks(trainers), stalls).verdict == "hang"


def test_the_facts_have_the_lines_and_no_box() -> None:
    looks = take_looks(make_waiting_trainers(2, late=1))
    screen = format_verdict(conclude(looks, [Stall("trainer", 50, 50, "facts")]), "job 7")
    assert screen.splitlines()[:3] == [
        "job 7: trainer has made no progress for 50 s, which may be a pause",
        "stalled  trainer-1 on h0, pid 1001: asleep, no CPU, same line in 3 samples",
        "         train.py:88 in load_batch    code_of_line(88)",
    ]
    assert "══" not in screen


def test_a_worker_in_a_phase_is_not_said_to_hang_and_its_work_is_not_mentioned() -> None:
    trainers = make_waiting_trainers(2, late=1)
    trainers[1].activity = {"phase": "saving", "phase_s": 60.0}
    stall = Stall("trainer", 60, 60, "facts if lasting", phase="saving")
    assert conclude(take_looks(trainers), [stall]).verdict == "none"

    lasting = conclude(take_looks(trainers), [stall._replace(announcement="facts")])
    assert lasting.verdict == "busy"
    assert "in the phase 'saving' for 1 min 0 s, now at train.py:88" in lasting.summary


def test_a_script_that_never_shows_progress_is_left_alone_while_it_works() -> None:
    script = make_role("script", 1)[0].run("main", 5)
    stalls = [Stall("script", 60, 60, "facts if lasting", has_begun=False)]
    assert conclude(take_looks([script]), stalls).verdict == "stall"
    script.activity["cpu_percent"] = 100.0
    assert conclude(take_looks([script]), stalls).verdict == "none"


def test_behind_a_driver_that_polls_and_prints_the_lines_are_still_listed() -> None:
    driver = make_role("driver", 1)[0].run("main", 5)
    driver.activity = {"idle_s": None, "output_age_s": 1.0}
    collector = make_role("collector", 1)[0]
    collector.activity = {"calls_served": 3}
    collector.other_stacks.append(ThreadStack("loop", in_user_code("collect", 55), thread=2))
    stalls = [Stall("driver", 60, 60, "facts if lasting", has_begun=False)]
    verdict = conclude(take_looks([driver, collector, *make_role("buffer", 1)]), stalls)
    lines = {each.worker: each.line for each in verdict.running}
    assert (verdict.verdict, lines) == ("none", {"collector-0": 55, "driver-0": 5})


def test_a_wait_for_repeats_names_the_prompt_unless_the_engine_is_halted() -> None:
    repeats = "repeats of engine.play() for the prompt at position 9"
    engine = make_role("engine", 1)[0].serve("play", "trainer-0", in_user_code("play", 7))
    trainer = make_role("trainer", 1)[0].wait("call", ["engine-0"], "engine.play()")
    trainer.wait("other", [], repeats)
    stalls = [Stall("trainer", 60, 60, "facts")]
    verdict = conclude(take_looks([trainer, engine]), stalls)
    assert (verdict.verdict, verdict.culprits) == ("busy", [])
    assert format_verdict(verdict, "job 7") == f"job 7: trainer-0 waits for {repeats}"
    on_engines = conclude(take_looks([trainer, engine]), [Stall("engine", 60, 60, "facts")])
    assert on_engines.summary == verdict.summary
    engine.stop()
    verdict = conclude(take_looks([trainer, engine]), stalls)
    assert (verdict.verdict, verdict.culprits[0].worker) == ("hang", "engine-0")
