"""Two jobs in one folder. Each is this process under another identity."""

import json
import os
from types import SimpleNamespace

import pytest

from runtime import CheckpointError
from runtime.checkpoint import claims
from runtime.checkpoint.claims import _renew_claim
from runtime.processes.jobdir import locate_stop_note
from runtime.storage.folder import FolderStore

pytestmark = pytest.mark.may_block


@pytest.fixture
def store(tmp_path):
    return FolderStore(tmp_path / "checkpoints")


@pytest.fixture
def become(tmp_path, monkeypatch):
    """Provide a function that makes this process a worker of a job. All jobs have one id."""
    process = SimpleNamespace(spec=None)
    monkeypatch.setattr(claims, "context", SimpleNamespace(get_identity=lambda: process.spec))
    monkeypatch.setattr(claims, "_renew_claim", lambda *_: None)
    monkeypatch.setattr(claims, "_claimed", set())
    monkeypatch.setattr(claims, "_HEARTBEAT_S", 0.001)

    def become_worker(job):
        (tmp_path / job).mkdir(exist_ok=True)
        process.spec = SimpleNamespace(
            job_id="none",
            job=SimpleNamespace(roles=["trainer"]),
            info=SimpleNamespace(role="trainer"),
            security=None,
            address=f"ipc://{tmp_path}/{job}/0",
            agent_pid=os.getpid(),
        )
        claims._claimed.clear()
        return process.spec

    return become_worker


def read_claim(store):
    return json.loads(store.read(".job"))


def edit_claim(store, **changes):
    claims.put(store, ".job", [json.dumps(read_claim(store) | changes).encode()])


def test_a_living_job_keeps_its_folder_also_between_two_workers(store, become):
    become("first")
    claims.claim_folder(store)
    become("second")
    assert claims.check_claim(store, claims.identify_job()), "any job may read"
    with pytest.raises(CheckpointError, match="is running, and saves in"):
        claims.claim_folder(store)
    become("first")
    claims.claim_folder(store)
    assert read_claim(store)["job"] == claims.identify_job()


def test_a_dead_job_of_this_host_is_not_waited_for(store, become, monkeypatch):
    become("first")
    claims.claim_folder(store)
    # Another process has its agent's pid by now.
    agent = claims.proctable.ProcessInfo(*read_claim(store)["agent"])
    edit_claim(store, agent=agent._replace(started=agent.started - 1))
    become("second")
    monkeypatch.setattr(claims, "time", None)
    claims.claim_folder(store)
    assert read_claim(store)["job"] == claims.identify_job()


def test_a_job_of_another_host_keeps_its_folder_by_its_heartbeat(store, become, monkeypatch):
    become("first")
    claims.claim_folder(store)
    edit_claim(store, place="another host")
    become("second")
    beating = SimpleNamespace(sleep=lambda _: edit_claim(store, heartbeat=os.urandom(8).hex()))
    monkeypatch.setattr(claims, "time", beating)
    with pytest.raises(CheckpointError, match="is running"):
        claims.claim_folder(store)


def test_a_silent_job_loses_its_folder_for_good(store, become):
    for job in ("first", "second", "third"):
        become(job)
        claims.claim_folder(store)
        edit_claim(store, place="another host")
    become("first")
    with pytest.raises(CheckpointError, match=r"has taken .* over"):
        claims.claim_folder(store)


def test_a_job_that_is_stopping_is_waited_for(store, become, monkeypatch):
    os.symlink("0 0", locate_stop_note(become("first").address))
    claims.claim_folder(store)
    become("second")
    looks = iter([True] * 3 * claims._WATCHED_HEARTBEATS + [False])
    monkeypatch.setattr(claims.proctable, "is_alive", lambda _: next(looks))
    claims.claim_folder(store)
    assert not list(looks)
    assert read_claim(store)["job"] == claims.identify_job()


def test_the_heartbeat_ends_at_another_job_s_claim_and_the_next_save_is_refused(
    store, become, monkeypatch
):
    become("first")
    claims.claim_folder(store)
    heartbeats = {read_claim(store)["heartbeat"]}

    def pause(_):
        heartbeats.add(read_claim(store)["heartbeat"])
        if len(heartbeats) == 3:
            edit_claim(store, job="one that has begun at the same moment")

    monkeypatch.setattr(claims, "time", SimpleNamespace(sleep=pause))
    _renew_claim(store, claims.identify_job())
    with pytest.raises(CheckpointError, match="at the same moment is running"):
        claims.claim_folder(store)
