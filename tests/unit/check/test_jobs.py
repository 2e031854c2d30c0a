"""The jobs that a check makes."""

import pytest

from runtime.check import jobs
from runtime.config import load_config
from runtime.launcher.command_line.options import LaunchOptions


@pytest.mark.parametrize(("step_timeout_s", "group_limit_s"), [(30, 90), (0.1, 1), (2.5, 8)])
def test_the_limit_of_the_process_group_follows_the_step_timeout(step_timeout_s, group_limit_s):
    options = jobs.make_job_options(LaunchOptions(), jobs.ALL_REDUCE, step_timeout_s)

    config = load_config("", "", options.job.global_env)
    assert config.process_group.start_timeout_s == group_limit_s
