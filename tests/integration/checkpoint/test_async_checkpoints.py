"""States are saved and restored with `await`, beside other tasks."""

import asyncio
import threading

import numpy
import pytest

from runtime import CheckpointManager
from runtime.checkpoint.save import handover, staging
from runtime.errors import CheckpointError

pytestmark = pytest.mark.may_block


@pytest.fixture
def writer_gate(monkeypatch):
    """Keep each save from ending until the returned event is set."""
    gate = threading.Event()
    handle_reports = staging.Stager._handle_writer_reports

    def handle_later(*args):
        assert gate.wait(50)
        return handle_reports(*args)

    monkeypatch.setattr(staging.Stager, "_handle_writer_reports", handle_later)
    return gate


async def test_a_state_is_copied_at_the_call_while_earlier_saves_run(tmp_path, writer_gate):
    checkpoints = CheckpointManager(tmp_path)
    state = {"weights": numpy.zeros(1000)}
    saves = []
    for step in range(3):
        saves.append(asyncio.create_task(checkpoints.save_async(state, step)))
        state["weights"] += 1
    await saves[0]
    assert not saves[1].done()

    saves[1].cancel()  # The other ranks of a job would still need this part of the step.
    writer_gate.set()
    handle = await saves[2]
    await handle.committed
    await checkpoints.save_async(state, 3)
    await checkpoints.wait_async()
    assert len(checkpoints._state_saver.stager._memories) == 1
    for step in range(4):
        await checkpoints.restore_async(state, step)
        assert (state["weights"] == step).all()


async def test_a_queued_save_raises_if_no_writer_starts(tmp_path, writer_gate, monkeypatch):
    def refuse(*_):
        raise OSError("no more processes")

    checkpoints = CheckpointManager(tmp_path)
    await checkpoints.save_async({"step": 1}, 1)
    with monkeypatch.context() as patch:
        patch.setattr(handover, "start_writer", refuse)
        queued = checkpoints.save_async({"step": 2}, 2)
        writer_gate.set()
        with pytest.raises(CheckpointError, match="no more processes"):
            await queued
    await checkpoints.save_async({"step": 3}, 3)
    assert await checkpoints.list_checkpoints() == [1, 3]


async def test_a_cancelled_restore_changes_nothing_afterwards(tmp_path, writer_gate):
    checkpoints = CheckpointManager(tmp_path)
    await checkpoints.save_async({"step": 1}, 1)
    state = {"step": 0}
    restore = asyncio.create_task(checkpoints.restore_async(state))
    await asyncio.sleep(0)
    restore.cancel()
    await asyncio.sleep(0)
    assert not restore.done()

    writer_gate.set()
    with pytest.raises(asyncio.CancelledError):
        await restore
    assert state == {"step": 1}
