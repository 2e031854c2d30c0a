"""Kill a rank, an agent and the master of a job that holds every step, and check its restores."""

import pytest

from tests.held.kills import inject_kills, list_mistakes


@pytest.mark.timeout(600)
def test_no_kill_leaves_wrong_bytes_or_costs_more_than_the_manual_says(tmp_path, hosts):
    outcomes = list(inject_kills(4, tmp_path, hosts, seed=1))
    assert {outcome.kind for outcome in outcomes} == {"rank", "agent", "master"}
    assert not [outcome.describe() for outcome in outcomes if outcome.mistakes]


@pytest.mark.parametrize(
    ("change", "reached", "written_steps", "mistake"),
    [
        ({"is_right": False}, 7, [], "wrong bytes"),
        ({"step": 6}, 7, [], "mixed"),
        ({"saved_by": 2}, 7, [], "mixed"),
        ({}, 8, [8], "step 8 was written"),
        ({}, 9, [5], "held steps are lost"),
        ({}, 9, [7], "held steps are lost"),
    ],
)
def test_the_judge_finds_a_mistake(change, reached, written_steps, mistake):
    restore = {"rank": 0, "step": 7, "saved_by": 1, "is_right": True}
    restores = [restore, restore | change]
    (found,) = list_mistakes("rank", reached, restores, written_steps, was_writing=False, resumed=0)
    assert mistake in found


@pytest.mark.parametrize(
    ("resumed", "reached", "allowed"),
    [
        (5, 9, [5, 8, 9]),
        (5, 6, [5, 6]),
        (5, 45, [40, 44, 45]),
        (5, 40, [5, 39, 40]),
        (42, 46, [42, 45, 46]),
    ],
)
def test_during_a_write_the_judge_allows_only_the_manuals_fallback(resumed, reached, allowed):
    def is_allowed(step):
        restores = [{"rank": 0, "step": step, "saved_by": 1, "is_right": True}]
        return not list_mistakes("rank", reached, restores, [], was_writing=True, resumed=resumed)

    assert list(filter(is_allowed, range(reached + 1))) == allowed
