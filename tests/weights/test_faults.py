"""Strike each side of a transfer in each way, and check what the receivers have reported.

How soon survivors are free is left to `python -m tests.weights`, since that depends on the load.
"""

import itertools

import pytest

from tests.weights.faults import KINDS, SIDES, inject_faults, list_wrong_weights
from tests.weights.job import VERSIONS_PER_START


@pytest.mark.timeout(900)
def test_no_fault_leaves_wrong_weights_or_restarts_another_role(tmp_path, hosts):
    faults = list(itertools.product(KINDS, SIDES))
    outcomes = list(inject_faults(faults, tmp_path, hosts, seed=1))
    assert len(outcomes) == len(faults)
    assert not [outcome.describe() for outcome in outcomes if outcome.mistakes]


@pytest.mark.parametrize(
    "stamps",
    [
        pytest.param([VERSIONS_PER_START + 6, VERSIONS_PER_START + 7], id="mixed versions"),
        pytest.param([VERSIONS_PER_START + 7, 2 * VERSIONS_PER_START + 7], id="mixed starts"),
        pytest.param([VERSIONS_PER_START + 6] * 2, id="stale"),
        pytest.param([-1, -1], id="changed after publish"),
    ],
)
def test_the_judge_finds_wrong_weights(stamps):
    assert list_wrong_weights([{"worker": "twin-0", "version": 7, "stamps": stamps}])
