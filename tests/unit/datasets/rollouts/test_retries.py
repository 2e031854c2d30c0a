"""Tell bad prompts from chance failures and outages, in fake time. SIM_RUNS=n plays more seeds."""

import os
import random
from itertools import pairwise

import pytest

from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.rollouts.retries import LOST_WORKER
from runtime.datasets.rollouts.window import WindowLimits
from tests.unit.datasets.rollouts.timed_workers import FAILURE, UNREACHABLE, World, flatten

CALL_S = 20
HALF_AN_HOUR = 1800


def play_mixture(seed):
    rng = random.Random(seed)
    batch_size, max_staleness, prefetch = rng.choice([(96, 0, 0), (48, 1, 1), (16, 16, 4)])
    end = 600
    bad_share = rng.choice([0, 0.01, 0.03])
    bad = {position for position in range(end) if rng.random() < bad_share}
    chance = rng.choice([0, 0.02, 0.3])
    tool_share = rng.choice([0.2, 0.5, 0.9])
    needs_tool = {position for position in range(end) if rng.random() < tool_share}
    first_batch_in_outage = rng.choice([0, 1, 3])
    outage_s = rng.choice([0, 25, 600, 1500])
    back_at = None
    fails_at_once = rng.random() < 0.5

    def answer(position, now):
        nonlocal back_at
        if world.version == first_batch_in_outage and back_at is None:
            back_at = now + outage_s
        seconds = rng.uniform(0.5, 1.5) * CALL_S
        # An outage that lasts until the loop's end may look like bad data.
        is_down = back_at is not None and now < back_at and len(world.calls) < end - 100
        if position in needs_tool and is_down:
            return 0.01 if fails_at_once else seconds, FAILURE
        return seconds, FAILURE if position in bad or rng.random() < chance else True

    world = World(answer, error_type=rng.choice(["ValueError", None]))
    trained = flatten(world.play(WindowLimits(end, batch_size, max_staleness, prefetch)))
    assert set(world.skipped) == bad
    assert sorted(trained) == sorted(set(range(end)) - bad)


def test_only_bad_prompts_are_skipped_in_seeded_mixtures():
    for seed in range(int(os.environ.get("SIM_RUNS", "40"))):
        try:
            play_mixture(seed)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise


def count_tries_of_the_last(fails):
    """Return how often a bad prompt is tried after 2,000 others, which fail as `fails` says."""

    def answer(position, _):
        has_failed = position == 2000 or fails(position, world.calls[position])
        return 1, FAILURE if has_failed else True

    world = World(answer)
    world.start(WindowLimits(9000, 8, max_staleness=16, prefetch=4), PromptLedger())
    while not world.ledger.put_off:
        assert world.next_batch()
    assert world.ledger.put_off == {2000}
    return world.calls[2000]


def test_prompts_that_recover_late_add_no_tries_to_a_bad_one():
    unlucky = range(100, 1900, 300)
    tries = count_tries_of_the_last(lambda position, tries: position in unlucky and tries <= 6)
    assert tries == 7


@pytest.mark.parametrize(("lasts_until", "least", "most"), [(9000, 15, 25), (1000, 7, 7)])
def test_the_tries_rise_with_chance_failures_and_come_down_again(lasts_until, least, most):
    rng = random.Random(0)
    tries = count_tries_of_the_last(lambda at, _: at < lasts_until and rng.random() < 0.3)
    assert least <= tries <= most


def test_an_outage_adds_no_tries_to_a_later_bad_prompt():
    tries = count_tries_of_the_last(lambda position, tries: 1800 < position < 1890 and tries < 4)
    assert tries == 7


@pytest.mark.parametrize(("max_staleness", "prefetch"), [(0, 0), (16, 4)])
def test_no_step_waits_long_for_bad_data(max_staleness, prefetch):
    world = World(lambda position, _: (CALL_S, True) if position % 5 else (0.01, FAILURE))
    world.start(WindowLimits(1000, 50, max_staleness, prefetch), PromptLedger())
    ends = [world.now for _ in iter(world.next_batch, [])]
    assert max(end - start for start, end in pairwise([0, *ends, world.now])) < 20 * CALL_S
    assert len(world.skipped) == 200


@pytest.mark.parametrize("error_type", ["ValueError", None])
def test_a_short_outage_at_the_end_is_waited_out(error_type):
    def answer(position, now):
        is_down = position >= 170 and position % 2 and now < 1200
        return (0.01, FAILURE) if is_down else (CALL_S, True)

    world = World(answer, error_type)
    assert sorted(flatten(world.play(WindowLimits(200, 20, 0, 0)))) == list(range(200))
    assert world.now < 1200 + 10 * CALL_S


@pytest.mark.parametrize(
    ("bad", "waits"),
    [(range(190, 196), True), (range(190, 193), False), ([3, *range(190, 196)], False)],
)
def test_the_end_waits_only_for_many_prompts_after_a_clean_start(bad, waits):
    world = World(lambda position, _: (0.01, FAILURE) if position in bad else (CALL_S, True))
    world.play(WindowLimits(200, 20, 0, 0))
    assert sorted(world.skipped) == list(bad)
    assert 0 < world.now - waits * HALF_AN_HOUR < 25 * CALL_S


@pytest.mark.parametrize(("failure", "error_type"), [(UNREACHABLE, "Any"), (FAILURE, LOST_WORKER)])
def test_a_last_try_that_fails_through_a_lost_process_is_repeated(failure, error_type):
    world = World(lambda _, now: (1, failure if now < 100 else True), error_type)
    ledger = PromptLedger(8, owed=[1, 2], put_off=[1, 2])
    assert world.play(WindowLimits(8, 4, 0, 0), ledger) == [[1, 2]]


@pytest.mark.parametrize(("max_staleness", "prefetch"), [(0, 0), (1, 1), (4, 1)])
def test_last_tries_that_fail_leave_no_rank_without_a_result(max_staleness, prefetch):
    for end in range(400, 408):
        world = World(lambda position, _: (2, FAILURE) if position < 5 else (1, True))
        *batches, last = world.play(WindowLimits(end, 8, max_staleness, prefetch, min_last_batch=4))
        assert set(map(len, batches)) == {8}
        assert len(last) >= 4


def test_quick_calls_wait_for_a_short_time():
    world = World(lambda position, _: (0.01, True if position % 5 else FAILURE))
    world.play(WindowLimits(100, 100, 0, 0))
    assert len(world.skipped) == 20
    assert world.now < 15


def test_a_second_outage_right_after_the_first_skips_nothing():
    def answer(position, now):
        is_down = position % 3 == 0 and now % 1000 < 800 and now < 2000
        return (0.01, FAILURE) if is_down else (CALL_S, True)

    world = World(answer)
    world.play(WindowLimits(6000, 16, max_staleness=16, prefetch=4))
    assert world.skipped == []


def test_many_prompts_that_kill_workers_get_no_more_tries_than_one():
    world = World(lambda position, _: (CALL_S, FAILURE if position < 8 else True), LOST_WORKER)
    world.play(WindowLimits(96, 32, 0, 0))
    assert [world.calls[position] for position in range(8)] == [3] * 8


def test_a_prompt_that_three_chance_deaths_have_hit_is_trained_if_deaths_go_on():
    deaths_left = {10: 3, 30: 1}

    def answer(position, _):
        if deaths_left.get(position):
            deaths_left[position] -= 1
            return CALL_S, FAILURE
        return CALL_S, True

    world = World(answer, LOST_WORKER)
    assert world.play(WindowLimits(48, 4, 0, 0))[-1] == [10, 45, 46, 47]
