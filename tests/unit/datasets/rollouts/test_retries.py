"""Tell bad prompts from chance failures and outages, in fake time. SIM_RUNS=n plays more seeds."""

import os
import random

import pytest

from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.rollouts.retries import LOST_WORKER
from runtime.datasets.rollouts.window import WindowLimits
from tests.unit.datasets.rollouts.test_window import FAILURE, World, flatten

CALL_S = 20
HALF_AN_HOUR = 1800


def play_mixture(seed):
    rng = random.Random(seed)
    batch_size, max_staleness, prefetch = rng.choice([(96, 0, 0), (48, 1, 1), (16, 16, 4)])
    end = 600
    bad_share = rng.choice([0, 0.01, 0.03])
    bad = {position for position in range(end) if rng.random() < bad_share}
    chance = rng.choice([0, 0.02, 0.3])
    # Among many chance failures, only the outage of a common tool stands out.
    tool_share = rng.choice([0.5, 0.9] if chance > 0.1 else [0.2, 0.5, 0.9])
    needs_tool = {position for position in range(end) if rng.random() < tool_share}
    # An outage that meets only the last prompts of a batch looks just like a few bad ones.
    first_batch_in_outage = rng.choice([0, 1, 3])
    outage_s = rng.choice([0, 25, 600, 1500])
    back_at = None
    fails_at_once = rng.random() < 0.5

    def answer(position, now):
        nonlocal back_at
        if world.version == first_batch_in_outage and back_at is None:
            back_at = now + outage_s
        seconds = rng.uniform(0.5, 1.5) * CALL_S
        if position in needs_tool and back_at is not None and now < back_at:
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
    world.play(WindowLimits(2400, 8, max_staleness=16, prefetch=4))
    assert world.skipped == [2000]
    return world.calls[2000]


def test_prompts_that_recover_late_add_no_tries_to_a_bad_one():
    unlucky = range(100, 1900, 300)
    tries = count_tries_of_the_last(lambda position, tries: position in unlucky and tries <= 6)
    assert tries == 7


@pytest.mark.parametrize(("lasts_until", "least", "most"), [(2400, 15, 25), (1000, 7, 7)])
def test_the_tries_rise_with_chance_failures_and_come_down_again(lasts_until, least, most):
    rng = random.Random(0)
    tries = count_tries_of_the_last(lambda at, _: at < lasts_until and rng.random() < 0.3)
    assert least <= tries <= most


def test_an_outage_adds_no_tries_to_a_later_bad_prompt():
    tries = count_tries_of_the_last(lambda position, tries: 1800 < position < 1890 and tries < 4)
    assert tries == 7


@pytest.mark.parametrize(("max_staleness", "prefetch"), [(0, 0), (16, 4)])
def test_data_with_many_bad_prompts_is_waited_for_once(max_staleness, prefetch):
    def measure(ledger):
        world = World(lambda position, _: (CALL_S, True) if position % 5 else (0.01, FAILURE))
        world.play(WindowLimits(ledger.position + 1000, 50, max_staleness, prefetch), ledger)
        assert len(world.skipped) == 200
        return world.now

    ledger = PromptLedger()
    first_s = measure(ledger)
    resumed_s = measure(ledger)
    assert 0.9 * HALF_AN_HOUR < first_s - resumed_s < 1.1 * HALF_AN_HOUR


def test_quick_calls_wait_for_a_short_time():
    world = World(lambda position, _: (0.01, True if position % 5 else FAILURE))
    world.play(WindowLimits(100, 100, 0, 0))
    assert len(world.skipped) == 20
    assert world.now < 15


def test_a_second_outage_right_after_the_first_skips_nothing():
    def answer(position, now):
        is_down = position % 3 == 0 and now % 1000 < 800 and now < 5000
        return (0.01, FAILURE) if is_down else (CALL_S, True)

    world = World(answer)
    world.play(WindowLimits(3000, 16, max_staleness=16, prefetch=4))
    assert world.skipped == []


def test_many_prompts_that_kill_workers_get_no_more_tries_than_one():
    world = World(lambda position, _: (CALL_S, FAILURE if position < 8 else True), LOST_WORKER)
    world.play(WindowLimits(32, 32, 0, 0))
    assert [world.calls[position] for position in range(8)] == [9] * 8
