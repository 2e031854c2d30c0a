"""The jobs that a check makes."""

import asyncio

import pytest

from runtime.check import jobs
from runtime.check.records import CheckStep, StepResult
from runtime.config import load_config
from runtime.launcher.command_line.options import LaunchOptions
from runtime.launcher.session import LaunchEvent
from runtime.plan.plan import Facts, Host


@pytest.mark.parametrize(("step_timeout_s", "group_limit_s"), [(30, 90), (0.1, 1), (2.5, 8)])
def test_the_limit_of_the_process_group_follows_the_step_timeout(step_timeout_s, group_limit_s):
    options = jobs.make_job_options(LaunchOptions(), jobs.ALL_REDUCE, step_timeout_s)

    config = load_config("", "", options.job.global_env)
    assert config.process_group.start_timeout_s == group_limit_s


def test_a_warning_of_nccl_is_not_quoted_once_a_step_has_passed_in_spite_of_it():
    harmless = set()

    def run_job(*lines):
        facts = Facts("job", "/work", "/usr/bin/python3")
        job = jobs.CheckJob(jobs.ALL_REDUCE, [Host("a", 1)], LaunchOptions(), facts, 30, harmless)
        asyncio.run(job._handle_event(LaunchEvent("stdout", data="\n".join(lines).encode())))
        return job.record.nccl_warning

    at_each_start = "[0] rma_socket.cc:32 NCCL WARN rma_socket requires GDRCopy"
    cause = "NCCL WARN connect failed"
    passed = StepResult(CheckStep.GROUP, "a", 0, {}).to_line()
    assert run_job(at_each_start, cause) == cause
    assert run_job(at_each_start, passed) == ""
    assert run_job(at_each_start) == ""
    assert run_job(cause, at_each_start) == cause
