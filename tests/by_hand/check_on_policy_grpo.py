"""Kill each role of the on-policy RL example, and compare its weights with those of a calm run."""

import os
import signal

import pytest

from tests.rl import audit
from tests.rl.job import SMALL, make_audited_options
from tests.weights.faults import Journals


@pytest.mark.timeout(900)
def test_an_on_policy_run_with_kills_ends_with_the_same_bits(launch, tmp_path):
    config = SMALL | {"epochs": 2, "max_staleness": 0, "prefetch": 0}
    journals = Journals(tmp_path / "journals")

    def select(kind, worker=None, since=0.0):
        journals.refresh()
        return journals.select(kind, worker, since)

    job = launch(*make_audited_options(config | {"out": "undisturbed"}))
    assert job.wait(200) == 0, job.describe()
    undisturbed = select("step")
    since = undisturbed[-1]["at"] + 1e-6

    job = launch(*make_audited_options(config | {"out": "disturbed"}))
    for victim in ["engine-0", "trainer-1", "tool-1", "agent-0", "trainer-0"]:
        # One step may have been complete before the previous kill.
        goal = len(select("step")) + 2
        job.wait_until(lambda goal=goal: len(select("step")) >= goal, "two steps", timeout=200)
        os.kill(select("start", victim)[-1]["pid"], signal.SIGKILL)
    assert job.wait(200) == 0, job.describe()
    disturbed = select("step", since=since)

    assert len(select("start", "trainer-0", since)) == 3
    assert not audit.list_mistakes(disturbed, config)
    checksums = [record["after"] for record in audit.list_kept_steps(disturbed)]
    assert checksums == [record["after"] for record in undisturbed]
