"""Settings that promise something and have no effect are warned of; labels are not."""

import pytest

from runtime.api.builder import JobBuilder
from runtime.base.logs import warn_once
from runtime.plan.unused import warn_of_hang_action


@pytest.fixture(autouse=True)
def forget_earlier_warnings():
    warn_once.cache_clear()


def test_the_resources_of_dlrover_are_accepted_quietly(caplog):
    job = JobBuilder().dl_type("RL").run("m:f").resource(cpu=2, memory=64).build()
    [role] = job.roles.values()
    assert (role.resource.cpu, role.resource.memory) == (2, 64)
    assert not caplog.text


@pytest.mark.parametrize(
    ("on_hang", "restart", "warns"),
    [
        ("restart", {"max": 0}, True),
        ("restart", {"policy": "never"}, True),
        ("restart", {"max": 1}, False),
        ("fail", {"max": 0}, False),
    ],
)
def test_restarts_after_hangs_need_a_role_that_may_restart(on_hang, restart, warns, caplog):
    job = JobBuilder().run("m:f").restart(**restart).build()
    warn_of_hang_action(job, on_hang)
    assert ("Add --max-restarts" in caplog.text) == warns
