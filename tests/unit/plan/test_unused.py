"""Settings that promise something and have no effect are warned of once; labels are not."""

import pytest

from runtime.api.builder import JobBuilder
from runtime.base.logs import warn_once


@pytest.fixture(autouse=True)
def forget_earlier_warnings():
    warn_once.cache_clear()


def test_resources_that_are_not_reserved_are_named_once(caplog):
    builder = JobBuilder().dl_type("RL").run("m:f").resource(accelerator=1)
    builder.build()
    assert caplog.messages == []
    builder.resource(cpu=2, memory=64).build()
    builder.build()
    [message] = caplog.messages
    assert message.startswith("resource cpu, memory: no effect")
