"""`CoordinatorService`: where it listens, and whom it lets in."""

import re

import pytest

from runtime import CoordinatorService
from runtime.coordinator import access
from runtime.errors import ConfigError, PeerLostError
from tests.unit.coordinator.support import coordinator

# Closing a link waits for its thread.
pytestmark = pytest.mark.may_block


async def test_a_coordinator_makes_its_key_and_tells_the_port_that_it_got(key_file):
    async with coordinator() as run:
        assert re.fullmatch(r"tcp://127\.0\.0\.1:[1-9]\d+", run.url)
        assert key_file.exists()


async def test_a_port_that_is_taken_is_refused_at_the_start():
    async with coordinator() as run:
        with pytest.raises(ConfigError, match="in use"):
            await CoordinatorService(address=run.url).start()


async def test_a_key_file_that_cannot_be_made_is_named(key_file):
    key_file.parent.write_text("a file in the place of the folder")
    with pytest.raises(ConfigError, match=re.escape(str(key_file.parent))):
        await CoordinatorService(address="127.0.0.1:0").start()


async def test_a_worker_with_another_key_is_not_let_in(key_file, monkeypatch):
    async with coordinator() as run:
        key_file.unlink()
        access.read_or_create_key()
        monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS", "100")
        monkeypatch.setenv("RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS", "200")
        with pytest.raises(PeerLostError, match="a copy of its key"):
            await run.make_worker().register_worker()
