"""A host that is new in an attempt of torchrun waits for the late agent of another host."""

import asyncio
import os
import socket

import pytest

from runtime.agent.checkpoints.earlier_attempt import EarlierAttempt
from runtime.control.commits.messages import WaitForSaves
from runtime.control.kv import PutKey, WatchKey
from runtime.processes import jobdir, proctable, writers
from tests.unit.calls.support import settle

pytestmark = pytest.mark.may_block


async def test_a_new_host_waits_until_the_late_agent_has_ended(tmp_path_factory, monkeypatch):
    old_job_dir = str(tmp_path_factory.mktemp("j") / "old")
    os.mkdir(old_job_dir, 0o700)
    os.chmod(os.path.dirname(old_job_dir), 0o700)
    monkeypatch.setattr(jobdir, "choose_job_dir", lambda token, env: old_job_dir)
    keys = asyncio.Queue()

    async def ask(request, timeout=None):
        if isinstance(request, PutKey):
            keys.put_nowait(request.key)
        elif isinstance(request, WatchKey):
            assert await keys.get() == request.key

    with socket.socket(socket.AF_UNIX) as late_agent:
        late_agent.bind(jobdir.locate_admin_socket(old_job_dir))
        late_agent.listen()
        writers.note_holding(old_job_dir, "/steps")
        assert not writers.list_orphaned_paths(), "the trainer lives"
        monkeypatch.setattr(proctable, "is_gone", lambda pid: True)
        assert writers.list_orphaned_paths() == {"/steps"}
        assert not writers.list_orphaned_paths("/other")
        assert not writers.list_orphaned_paths("/steps", own_job_dir=old_job_dir)

        attempt = EarlierAttempt(ask, late_nodes={"/steps": 1})
        watching = asyncio.create_task(attempt.watch_late_agents(1))
        restoring = asyncio.create_task(attempt.ask(WaitForSaves(path="/steps")))
        await attempt.ask(WaitForSaves(path="/other"))
        await settle()
        assert not restoring.done()
    await asyncio.gather(watching, restoring)
