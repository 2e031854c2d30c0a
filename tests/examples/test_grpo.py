"""The asynchronous RL example as a user runs it. `tests/rl` strikes it on several hosts."""

import re

from tests.rl.job import make_options
from tests.support.quiet import drop_times


def test_the_reward_rises_and_the_job_has_nothing_to_warn_of(launch):
    job = launch(*make_options({"prompts": 320, "epochs": 1}))
    assert job.wait(400) == 0, job.describe()
    rewards = dict(re.findall(r"step (\d+): held-out reward (.*)", job.out))
    assert float(rewards["0"]) < 0.2
    assert float(rewards["40"]) > 0.4
    assert len(drop_times(job.err).splitlines()) == 2, job.err  # the first and the last line
