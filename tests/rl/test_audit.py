"""The audit passes a right run with a resume, and finds each error that is planted in it."""

import pytest

from tests.rl.audit import list_mistakes

CONFIG = {"prompts": 12, "epochs": 2, "prompts_per_step": 2, "max_staleness": 1}
UNDONE = 900


def make_record(step):
    """Return a right record, in which the checksum of a version is 100 plus its number."""
    first_prompt = 2 * (step - 1) % CONFIG["prompts"]
    oldest_version = max(0, step - 2)
    return {
        "step": step,
        "before": 100 + step - 1,
        "after": 100 + step,
        "prompts_by_rank": [[first_prompt, first_prompt + 1]] * 2,
        "used_weights": [[oldest_version, 100 + oldest_version]],
    }


def make_run(changes):
    """Return twelve steps, of which the fourth was done twice. `changes` are by step."""
    records = [make_record(step) | changes.get(step, {}) for step in range(1, 13)]
    records.insert(3, make_record(4) | {"after": UNDONE})
    return records


def with_prompts(*prompts):
    return {"prompts_by_rank": [list(prompts)] * 2}


def test_a_right_run_passes_also_with_overtaking():
    assert not list_mistakes(make_run({}), CONFIG)
    assert not list_mistakes(make_run({6: with_prompts(10, 0), 7: with_prompts(11, 1)}), CONFIG)


@pytest.mark.parametrize(
    ("changes", "mistake"),
    [
        ({4: with_prompts(6)}, "prompt 7 was trained 1 times"),
        ({4: with_prompts(6, 7, 5)}, "prompt 5 was trained 3 times"),
        ({1: with_prompts(0, 1, 0), 7: with_prompts(1)}, "prompt 0 was not trained in epoch 1"),
        ({4: with_prompts(6, 7, 12)}, "prompt 12 is held out"),
        ({4: {"prompts_by_rank": [[6, 7], [7, 6]]}}, "different batches in step 4"),
        ({5: {"used_weights": [[2, 102]]}}, "version 2, which is too old"),
        ({5: {"used_weights": [[4, UNDONE]]}}, "undone weights of version 4"),
        ({4: {"used_weights": [[4, UNDONE]]}}, "undone weights of version 4"),
        ({4: {"before": UNDONE}}, "step 4 did not begin with the weights of step 3"),
    ],
)
def test_a_planted_error_is_found(changes, mistake):
    [found] = list_mistakes(make_run(changes), CONFIG)
    assert mistake in found


def test_only_a_bad_prompt_may_be_skipped_and_only_with_a_warning():
    assert not list_mistakes(make_run({4: with_prompts(6)}), CONFIG, skipped=[7])
    never_trained = make_run({4: with_prompts(6), 10: with_prompts(6)})
    assert list_mistakes(never_trained, CONFIG, skipped=[7]) == ["prompt 7 was trained 0 times"]
    [found] = list_mistakes(make_run({4: with_prompts(7)}), CONFIG, skipped=[6])
    assert found == "prompt 6 is healthy, but was skipped"
