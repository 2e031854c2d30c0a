"""The asynchronous RL example as a user runs it. `tests/rl` strikes it on several hosts."""

import os
import re
import signal

from tests.rl import audit
from tests.rl.job import SMALL, make_audited_options, make_options
from tests.support.quiet import drop_times
from tests.weights.faults import Journals


def test_the_reward_rises_and_the_job_has_nothing_to_warn_of(launch):
    job = launch(*make_options({"prompts": 320, "epochs": 1}))
    assert job.wait(400) == 0, job.describe()
    rewards = dict(re.findall(r"step (\d+): held-out reward (.*)", job.out))
    assert float(rewards["0"]) < 0.2
    assert float(rewards["40"]) > 0.4
    assert len(drop_times(job.err).splitlines()) == 2, job.err  # the first and the last line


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
