"""Follow the advice on a loop's bottleneck, in fake time. A step takes 10 s."""

import heapq
import random
import re
from types import SimpleNamespace

import pytest

from runtime.datasets.rollouts.bottleneck import BottleneckMeter, _compare
from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.rollouts.window import PromptWindow, WindowLimits

STEP_S = 10
OUTAGE_AT = 300


def run_loop(
    draw_seconds, max_staleness=1, prefetch=1, slots=1000, bad=(), startup_s=0, outage_s=0
):
    """Return the bottleneck after 60 steps, with engines that serve `slots` calls at a time."""
    window = PromptWindow(WindowLimits(10**6, 16, max_staleness, prefetch), PromptLedger())
    meter = BottleneckMeter(window)
    slots_free_at = [startup_s] * slots
    calls = []
    now = 0
    steps = 0
    while steps < 60:
        for prompt in [each for each in calls if each.answered_at <= now]:
            calls.remove(prompt)
            meter.record_call(prompt, is_kept=prompt.position not in bad)
            if prompt.position in bad:
                window.record_failure(prompt, now, error_type="ValueError")
            else:
                window.record_result(prompt, True, now)
        for prompt in window.take_calls(now):
            seconds = draw_seconds(random.Random(prompt.position))
            prompt.calls_ahead = len(calls)
            prompt.answered_at = max(now, slots_free_at[0]) + seconds
            if prompt.answered_at > OUTAGE_AT and now < OUTAGE_AT + outage_s:
                prompt.answered_at += OUTAGE_AT + outage_s - max(now, OUTAGE_AT)
            heapq.heapreplace(slots_free_at, prompt.answered_at)
            calls.append(prompt)
        if window.fill_batch():
            window.take_batch()
            meter.record_step(STEP_S, workers_idle_s=0)
            steps += 1
            now += STEP_S
        else:
            meter.record_wait(1)
            now += 1
    return meter.find_bottleneck("the bad prompts")


def read_settings(bottleneck):
    return {name: int(value) for name, value in re.findall(r"(\w+)=(\d+)", bottleneck.advice)}


@pytest.mark.parametrize(
    ("draw_seconds", "bad", "cause"),
    [
        (lambda rng: rng.uniform(45, 50), (), "prefetch"),
        (lambda rng: rng.lognormvariate(3, 0.8), (), "oldest"),
        (lambda rng: 200 if rng.random() < 0.03 else 5, (), "oldest"),
        (lambda rng: rng.uniform(5, 10), range(50, 2000, 50), "repeats"),
    ],
)
def test_the_advised_settings_keep_the_trainer_busy(draw_seconds, bad, cause):
    before = run_loop(draw_seconds, bad=bad)
    assert before.cause == cause
    assert before.waiting_share > 0.4
    assert run_loop(draw_seconds, bad=bad, **read_settings(before)).cause == "trainer"


@pytest.mark.parametrize("outage_s", [1800, 7200])
@pytest.mark.parametrize(
    "draw_seconds",
    [
        lambda rng: rng.uniform(45, 50),
        lambda rng: rng.lognormvariate(3, 0.8),
        lambda rng: 200 if rng.random() < 0.03 else 5,
    ],
)
def test_an_outage_does_not_change_the_advised_settings(draw_seconds, outage_s):
    after_outage = read_settings(run_loop(draw_seconds, outage_s=outage_s))
    assert after_outage == read_settings(run_loop(draw_seconds))
    assert "max_staleness" in after_outage


def test_long_calls_are_no_outage_just_because_a_short_one_came_after_them():
    meter = BottleneckMeter(PromptWindow(WindowLimits(10**6, 16, 1, 1), PromptLedger()))
    for began_at, ended_at in [(0, 90), (0, 100), (101, 106)]:
        prompt = SimpleNamespace(
            called_in_batch=1, called_at=began_at, answered_at=ended_at, calls_ahead=0
        )
        meter.record_call(prompt, is_kept=True)
    assert meter._list_usual_durations() == [90, 100, 5]


@pytest.mark.parametrize("settings", [(1, 1), (8, 2), (16, 4)])
def test_full_engines_are_not_given_more_prompts(settings):
    bottleneck = run_loop(lambda rng: rng.uniform(4, 6), *settings, slots=4)
    assert bottleneck.cause == "engines"
    assert bottleneck.advice.endswith("Use 2.0 times as many engines")


@pytest.mark.parametrize(("evaluating_s", "cause"), [(0.5, "trainer"), (5, "evaluation")])
def test_a_wait_for_an_evaluation_is_no_part_of_the_step(evaluating_s, cause):
    window = PromptWindow(WindowLimits(100, 1, 0, 0), PromptLedger())
    meter = BottleneckMeter(window)
    call = SimpleNamespace(called_in_batch=1, called_at=0, answered_at=1, calls_ahead=0)
    meter.record_call(call, is_kept=True)
    for _ in range(3):
        meter.record_step(STEP_S, workers_idle_s=0, evaluating_s=evaluating_s)
    bottleneck = meter.find_bottleneck("")
    assert (bottleneck.cause, bottleneck.waiting_share) == (cause, evaluating_s / STEP_S)


@pytest.mark.parametrize(
    ("step_s", "sharing_s", "cause"),
    [(10, 4, "sharing"), (10, 0.5, "trainer"), (0.01, 0.005, "trainer")],
)
def test_a_slow_way_to_the_other_ranks_is_no_part_of_the_step(step_s, sharing_s, cause):
    meter = BottleneckMeter(PromptWindow(WindowLimits(100, 1, 0, 0), PromptLedger()))
    call = SimpleNamespace(called_in_batch=1, called_at=0, answered_at=1, calls_ahead=0)
    meter.record_call(call, is_kept=True)
    for _ in range(3):
        meter.record_step(step_s, workers_idle_s=0, sharing_s=sharing_s)
    bottleneck = meter.find_bottleneck("")
    assert (bottleneck.cause, bottleneck.seconds) == (cause, pytest.approx(3 * step_s))
    assert ("takes 4 s. Let the workers return runtime.put" in bottleneck.advice) == (sharing_s > 1)


def test_short_calls_are_not_rounded_to_nothing():
    assert _compare(0.0281, 0.02) == "0.028 s, or 1.4 steps"
    assert _compare(90, 10) == "1 min 30 s, or 9.0 steps"


def test_the_start_of_the_engines_does_not_change_the_advice():
    assert run_loop(lambda rng: 50, startup_s=600) == run_loop(lambda rng: 50)


def test_bad_prompts_that_fill_the_window_are_named():
    bottleneck = run_loop(lambda rng: rng.uniform(15, 25), 12, 3, bad=range(0, 2000, 8))
    assert bottleneck.cause == "repeats"
    assert bottleneck.advice.endswith("see the bad prompts")


@pytest.mark.parametrize(
    ("waiting_s", "evaluating_s", "advice"),
    [(30, 0, None), (1, 0, "shorten its step"), (1, 20, "Evaluate less often")],
)
def test_roles_that_take_turns_get_only_advice_that_they_can_follow(
    waiting_s, evaluating_s, advice
):
    window = PromptWindow(WindowLimits(100, 1, 0, 0), PromptLedger())
    meter = BottleneckMeter(window, shares_gpus=True)
    for step in range(5):
        [prompt] = window.take_calls(60 * step)
        meter.record_wait(waiting_s)
        prompt.answered_at = 60 * step + waiting_s
        meter.record_call(prompt, is_kept=True)
        window.record_result(prompt, True, prompt.answered_at)
        window.fill_batch()
        window.take_batch()
        meter.record_step(30, workers_idle_s=30, evaluating_s=evaluating_s)
    bottleneck = meter.find_bottleneck("")
    assert bottleneck.advice.endswith(advice) if advice else bottleneck is None
