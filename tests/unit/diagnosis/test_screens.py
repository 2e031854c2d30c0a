"""The box and the answer of `why`: their text, their size, and that users' text stays text."""

from __future__ import annotations

from dataclasses import replace

import pytest

from runtime.base.text.columns import count_columns
from runtime.base.wait_records import QueueLevel
from runtime.diagnosis.judging import judge
from runtime.diagnosis.screens import MAX_LINES, WIDTH, format_verdict, format_why
from runtime.diagnosis.verdicts import Culprit, SlowRank, Verdict, WorkerWait
from runtime.diagnosis.worker_state import StackFrame
from tests.support.simulated_looks import (
    SimulatedWorker,
    in_user_code,
    make_role,
    make_trainers,
    make_waiting_trainers,
    take_looks,
)

NASTY = "\x1b[2J\r\n\x07\udcff\u202e評価" * 12


def test_the_box_of_a_hang() -> None:
    trainers = make_waiting_trainers(16, late=5)
    trainers[0].activity["step_time_s"] = 1.4
    box = format_verdict(judge(take_looks(trainers), ["trainer"]), "job 7 (sft)", "it runs on")
    assert [line.rstrip("═") for line in box.splitlines()] == [
        "══ job 7 (sft): no progress for 1 min 2 s (a step takes 1.4 s) ",
        "waited for  trainer-5 on h0, pid 1005: asleep, no CPU, same line in 3 samples",
        "            train.py:88 in load_batch    code_of_line(88)",
        "            train.py:1 in <module>",
        "waiting     trainer-[0-4,6-15] in all_reduce #10 of the default group "
        "at train.py:44 in main,",
        "            held up by trainer-5",
        "next        it runs on",
        "",
    ]


def test_the_box_of_a_mismatch() -> None:
    trainers = make_trainers(8)
    for trainer in trainers:
        size = 50 if trainer.rank == 3 else 100
        trainer.enter(input_sizes=((size,),), input_types=("Float",))
    box = format_verdict(judge(take_looks(trainers), ["trainer"]), "job 7")
    assert box.splitlines()[1:-1] == [
        "trainer-3          in all_reduce #10 of the default group with 50 × Float "
        "at train.py:44 in main",
        "trainer-[0-2,4-7]  in all_reduce #10 of the default group with 100 × Float "
        "at train.py:44 in main",
    ]


def test_equal_lines_of_different_files_get_rows_of_their_own() -> None:
    paths = ["/h1/train.py", "/h2/train.py", "/h1/serve.py"]
    culprits = [
        Culprit(f"a-{rank}", "", None, "asleep", path, 7, "main") for rank, path in enumerate(paths)
    ]
    waits = [
        WorkerWait(f"b-{rank}", "key", "key 'go'", [], 70.0, StackFrame(path, 9, "main"))
        for rank, path in enumerate(paths)
    ]
    box = format_verdict(Verdict("hang", culprits, waits), "job 7")
    assert box.splitlines()[1:-1] == [
        "waited for  a-[0-1]: asleep",
        "            train.py:7 in main",
        "waited for  a-2: asleep",
        "            serve.py:7 in main",
        "waiting     b-[0-1] wait for key 'go', for 1 min 10 s at train.py:9 in main",
        "waiting     b-2 waits for key 'go', for 1 min 10 s at serve.py:9 in main",
    ]


def test_a_busy_job_gets_one_line() -> None:
    trainers = make_waiting_trainers(8, late=0)
    trainers[0].activity = {"phase": "evaluation", "phase_s": 120.0, "phase_timeout_s": 900.0}
    line = format_verdict(judge(take_looks(trainers), ["trainer"]), "job 7", "it runs on")
    assert line == (
        "job 7: trainer-0 has been in the phase 'evaluation' for 2 min 0 s, now at train.py:88; "
        "that holds up trainer-[1-7]"
    )


def test_why_follows_the_waits_across_roles() -> None:
    trainers = make_role("trainer", 8)
    rollouts = make_role("rollout", 2)
    (reward,) = make_role("reward", 1)
    trainers[0].queues.append(QueueLevel("samples", "trainer-0", 0, 64, ("rollout-0", "rollout-1")))
    for trainer in trainers:
        trainer.wait("queue get", ["trainer-0"], "queue 'samples'", queue="samples")
    for rollout in rollouts:
        rollout.wait("call", [reward.name], "reward.score()")
        reward.serve("score", rollout.name, in_user_code("score", 52))
    verdict = judge(take_looks([*trainers, *rollouts, reward]), ["trainer"])
    verdict.slow_ranks = [SlowRank("trainer-6", "h0", 0.94, 0.11)]
    assert format_why(verdict, "grpo").splitlines() == [
        "grpo: no progress in trainer for 1 min 2 s",
        "trainer-[0-7]  wait for queue 'samples' (0 of 64),",
        "               filled by rollout-[0-1], for 1 min 0 s at train.py:30 in main",
        "rollout-[0-1]  wait for reward.score(),",
        "               served by reward-0, 2 calls, the oldest for 1 min 0 s "
        "at train.py:30 in main",
        "waited for     reward-0 on h0, pid 1000: asleep, no CPU, same line in 3 samples",
        "               train.py:52 in score    code_of_line(52)",
        "before that    trainer-6 on h0 came last in 94 % of the steps, and cost 11 %",
    ]


def make_unruly_job(shape: str) -> list[SimulatedWorker]:
    """Return 512 workers that have as little in common as can be, and a nasty text everywhere."""
    trainers = make_trainers(512)
    for rank, trainer in enumerate(trainers):
        successor = f"trainer-{(rank + 1) % 512}"
        trainer.queues.append(QueueLevel(f"{rank}{NASTY}", trainer.name, 0, None))
        if shape == "circle":
            trainer.wait("lock", [successor], f"{rank}{NASTY}")
        elif shape == "operations":
            trainer.enter(f"{rank}{NASTY}")
        elif shape == "half" and rank % 2:
            trainer.enter()
        elif shape == "phases":
            trainer.activity["phase"] = NASTY
        trainer.run(NASTY, rank)
        trainer.frames = tuple(replace(frame, file=NASTY, code=NASTY) for frame in trainer.frames)
    return trainers


@pytest.mark.parametrize("shape", ["circle", "operations", "half", "stacks", "phases"])
def test_any_verdict_fits_one_screen_and_stays_text(shape: str) -> None:
    looks = take_looks(make_unruly_job(shape), count=1)
    for stalled_roles in (["trainer"], []):
        verdict = judge(looks, stalled_roles)
        verdict.notes += [NASTY] * 10
        verdict.slow_ranks = [SlowRank(NASTY, NASTY, 1.0, 1.0)] * 10
        box = format_verdict(verdict, NASTY, f"next step {NASTY}")
        screens = [format_why(verdict, NASTY)]
        if verdict.verdict in ("none", "busy"):
            assert box.isprintable()
        else:
            assert "next step" in box
            screens.append(box)
        for screen in screens:
            lines = screen.split("\n")
            assert len(lines) <= MAX_LINES
            assert all(line.isprintable() and count_columns(line) <= WIDTH for line in lines)
