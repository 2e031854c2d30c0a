"""Save states through the manager, and follow their handles."""

import asyncio
import errno
import json
import os
import socket
import threading
from argparse import Namespace
from types import SimpleNamespace

import pytest
import torch

from runtime import CheckpointError, CheckpointManager, MisuseError, Timeout
from runtime.base.concurrency.threads import run_on_thread
from runtime.checkpoint import commands, output, writer
from runtime.checkpoint.format import manifests
from runtime.checkpoint.identity import SaverIdentity
from runtime.checkpoint.save import earlier_saves, handover, staging
from tests.unit.checkpoint.saves import save
from tests.unit.control.threaded_job import WAIT_S

pytestmark = pytest.mark.usefixtures("writer_on_thread")


def test_each_step_has_the_values_of_the_moment_of_its_save(tmp_path):
    checkpoints = CheckpointManager(tmp_path, keep_last_n=2)
    # The last state outgrows the memory of the others.
    lengths = [3, 3, 400_000]
    for step, length in enumerate(lengths):
        tensor = torch.full([length], float(step))
        checkpoints.save({"w": tensor}, step)
        tensor.fill_(-1)
    for step in (2, 1):
        assert checkpoints.restore(step=step)["w"].equal(torch.full([lengths[step]], float(step)))

    statistics = checkpoints.statistics()
    assert (statistics.saves, statistics.failed, statistics.in_flight) == (3, 0, 0)
    assert (statistics.loads, statistics.expired, statistics.last_step) == (2, 1, 2)
    assert statistics.stored_bytes > 1_600_000
    assert len(checkpoints._state_saver.stager._memories) == 1


def test_a_handle_reaches_its_stages_one_after_the_other(tmp_path, monkeypatch):
    may_commit = threading.Event()
    commit = manifests.commit

    def commit_when_allowed(*args, **options):
        may_commit.wait(WAIT_S)
        return commit(*args, **options)

    async def wait_for_commit():
        may_commit.set()
        await handle.committed

    monkeypatch.setattr(manifests, "commit", commit_when_allowed)
    checkpoints = CheckpointManager(tmp_path)
    handle = checkpoints.save({"w": torch.ones(3)}, 4)
    assert handle.staged.done()
    handle.durable.result(WAIT_S)
    with pytest.raises(Timeout, match="still being written") as caught:
        handle.committed.result(0.01)
    assert caught.value.waited_s == 0.01
    assert staging.list_steps_in_progress(str(tmp_path)) == [4]

    asyncio.run(wait_for_commit())
    assert staging.list_steps_in_progress(str(tmp_path)) == []
    assert checkpoints.list_checkpoints_sync() == [4]


def fill_disk(*_):
    raise OSError(errno.ENOSPC, "the disk is full")


def test_a_failure_is_raised_once_and_unseen_ones_stop_the_saving(tmp_path, monkeypatch):
    monkeypatch.setattr(writer.PartWriter, "_prepare_store", fill_disk)
    checkpoints = CheckpointManager(tmp_path)
    with pytest.raises(CheckpointError, match=r"cannot save step 0 in \S+: the disk is full"):
        checkpoints.save({"n": 0}, 0).durable.result()
    checkpoints.wait_sync()
    for step in (1, 2):
        checkpoints.save({"n": step}, step)
    with pytest.raises(CheckpointError, match=r"(?s)step 1.*and then: cannot save step 2"):
        checkpoints.save({"n": 3}, 3)


@pytest.mark.parametrize(
    ("module", "part"), [(handover, "start_writer"), (staging, "StagingMemory")]
)
def test_a_save_that_cannot_begin_raises_at_once(tmp_path, monkeypatch, module, part):
    monkeypatch.setattr(module, part, fill_disk)
    with pytest.raises(CheckpointError, match="cannot save step 0"):
        CheckpointManager(tmp_path).save({"n": 0}, 0)


@pytest.mark.parametrize(
    ("is_own_group", "words"), [(True, "different roles"), (False, "in a job")]
)
def test_ranks_without_an_agent_can_only_save_alone(tmp_path, monkeypatch, is_own_group, words):
    saver = SaverIdentity(1, 2, is_own_group=is_own_group)
    monkeypatch.setattr(staging, "identify_saver", lambda: saver)
    checkpoints = CheckpointManager(tmp_path)
    with pytest.raises(MisuseError, match=words):
        checkpoints.save({"n": 1}, 0)
    checkpoints.save({"n": 2}, 0, alone=True)
    assert checkpoints.restore() == {"n": 2}


def test_an_export_takes_the_last_save_and_no_other_in_its_place(tmp_path):
    checkpoints = CheckpointManager(tmp_path / "steps")
    out = tmp_path / "model.pt"
    for step in (0, 5, 3):
        checkpoints.save({"w": torch.tensor([step])}, step)
    for step, expected in [(None, 3), (0, 0)]:
        checkpoints.export(out, step=step)
        assert torch.load(out, weights_only=True)["w"].item() == expected
    checkpoints.delete_sync(3)
    with pytest.raises(FileNotFoundError, match="step 3"):
        checkpoints.export(out)


def test_the_listing_shows_states_bytes_and_damage(tmp_path, capsys):
    def list_steps(as_json):
        arguments = Namespace(verb="ls", path=str(tmp_path), endpoint_url=None, json=as_json)
        assert commands.run(arguments) == 0
        return capsys.readouterr().out

    checkpoints = CheckpointManager(tmp_path, compression="none")
    checkpoints.save_sync(bytes(2**19), 1)
    checkpoints.save({"n": 2}, 2, metadata={"note": "ü"})
    checkpoints.save({"n": 3}, 3).committed.result()
    (tmp_path / "checkpoint-3.manifest.json").write_text("torn")
    rows = [line.split() for line in list_steps(as_json=False).splitlines()]
    assert [row[:4] for row in rows] == [
        ["step", "kind", "ranks", "MiB"],
        ["1", "bytes", "1", "0.50"],
        ["2", "state", "1", "0.00"],
        ["3", "damaged", "0", "0.00"],
    ]
    assert rows[2][-1] == '"ü"}'
    assert json.loads(list_steps(as_json=True))[2]["size"] == 0


def test_a_writer_of_an_earlier_process_is_waited_for_but_not_for_ever(monkeypatch, caplog):
    is_busy = [False, True, True]
    monkeypatch.setattr(earlier_saves, "_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(earlier_saves, "has_orphaned_writer", lambda path: is_busy.pop())
    earlier_saves.wait_for_earlier_saves("steps")
    assert is_busy == caplog.messages == []

    is_busy += [True, False, True]
    monkeypatch.setattr("runtime.base.waits.LONG_WAIT_S", -1)
    earlier_saves.wait_for_earlier_saves("steps")
    assert caplog.messages == ["still waiting for a save of an earlier process to steps"]
    monkeypatch.setattr(earlier_saves, "_WAIT_TIMEOUT_S", -1)
    with pytest.raises(CheckpointError, match="still being written"):
        earlier_saves.wait_for_earlier_saves("steps")


@pytest.mark.parametrize("refusals", range(3))
def test_an_agent_is_asked_twice_for_earlier_saves(directory, monkeypatch, refusals):
    saver = SaverIdentity(0, 1, role="trainer", agent_socket=str(directory / "saves"))
    monkeypatch.setattr(earlier_saves, "identify_saver", lambda: saver)
    earlier_saves.wait_for_earlier_saves("steps")  # An agent that has ended has no saves.

    with socket.create_server(saver.agent_socket, family=socket.AF_UNIX) as agent:
        waiting = run_on_thread("rank", earlier_saves.wait_for_earlier_saves, "steps")
        for _ in range(refusals):
            agent.accept()[0].close()
        if refusals == 2:
            assert "cannot wait for earlier saves" in str(waiting.exception(WAIT_S))
            return
        with agent.accept()[0] as connection:
            assert b"trainer" in connection.recv(1000)
            assert not waiting.done()
        waiting.result(WAIT_S)


@pytest.mark.parametrize(
    ("has_agent", "is_held", "error", "stays"),
    [
        (True, False, "", True),
        (False, False, "", False),
        (True, True, "", False),
        (True, False, "full", False),
    ],
)
def test_a_writer_stays_only_after_a_durable_save_for_an_agent(
    monkeypatch, has_agent, is_held, error, stays
):
    reports = []
    exit_codes = []
    order = SimpleNamespace(has_agent=has_agent, is_held=is_held)
    parent = SimpleNamespace(
        receive=lambda _: order, send=reports.append, receive_memory=[None, 8].pop
    )
    monkeypatch.setattr(writer, "socket", SimpleNamespace(socket=lambda fileno: fileno))
    monkeypatch.setattr(writer, "_ParentConnection", {0: parent}.get)
    monkeypatch.setattr(
        writer, "_write_save", lambda _, fd, __: SimpleNamespace(error=error, fd=fd)
    )
    monkeypatch.setattr(writer, "os", SimpleNamespace(_exit=exit_codes.append))
    monkeypatch.setattr("sys.argv", ["writer", "7"])
    writer.main()
    expected = [(7, True), (8, True)] if stays else [(7, False)]
    assert [(report.fd, report.writer_stays) for report in reports] == expected
    assert exit_codes == [0]

    staging.log.warning("a warning")
    assert reports[-1].text == "a warning"


def test_wrong_arguments_are_refused(tmp_path):
    checkpoints = CheckpointManager(tmp_path / "steps")
    checkpoints.save({"w": torch.zeros(1, dtype=torch.complex128)}, 0)
    for call, words in [
        (lambda: checkpoints.save_sync(5, 1), "not int"),
        (lambda: checkpoints.restore(5), r"write restore\(step=5\)"),
        (lambda: checkpoints.restore("steps"), "not the path"),
        (lambda: checkpoints.export(tmp_path / "w.safetensors"), r"export to a \.pt file"),
    ]:
        with pytest.raises(MisuseError, match=words):
            call()


def test_an_export_joins_the_tensors_that_ranks_have_inside_a_list_or_refuses(tmp_path):
    weight = torch.ones(1)
    first = {"layers": [{"a": weight}], "more": [{}]}
    second = {"layers": [{"b": weight}], "more": [{}, {"c": weight}]}
    assert not save(tmp_path, first, second)
    checkpoints = CheckpointManager(tmp_path)
    checkpoints.export(tmp_path / "out.pt", key="layers")
    assert torch.load(tmp_path / "out.pt", weights_only=True) == [{"a": 1, "b": 1}]
    with pytest.raises(CheckpointError, match=r"\['c'\] of rank 1 does not fit into"):
        checkpoints.export(tmp_path / "all.pt")


def test_wait_and_delete_block_where_no_event_loop_runs(tmp_path):
    checkpoints = CheckpointManager(tmp_path)
    checkpoints.save({"w": torch.zeros(1)}, 1)
    checkpoints.wait()
    assert list(tmp_path.glob("*.json"))
    checkpoints.delete(1)
    assert not list(tmp_path.glob("*.json"))
    assert asyncio.run(checkpoints.wait()) is None


def test_step_0_is_a_step_like_any_other(tmp_path):
    async def use_async_methods():
        await checkpoints.save_async(b"data", 0)
        assert await checkpoints.load(0) == b"data"
        assert await checkpoints.verify(0)
        await checkpoints.delete(0)
        assert await checkpoints.list_checkpoints() == []

    checkpoints = CheckpointManager(tmp_path, keep_last_n=1, rank=0)
    assert not any(vars(checkpoints.statistics()).values())
    asyncio.run(use_async_methods())
    checkpoints.save_sync(b"data", 0)
    assert checkpoints.verify_sync(0)
    checkpoints.delete_sync(0)
    assert checkpoints.list_checkpoints_sync() == []


def test_an_exported_file_is_on_the_disk_before_it_gets_its_name(tmp_path, monkeypatch):
    path = tmp_path / "out"
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((path.exists(), os.fstat(fd))))
    with output.replace_atomically(str(path)) as file:
        file.write(b"data")
    del synced[0]  # This is the export's lock.
    assert [has_name for has_name, _ in synced] == [False, True]
    assert synced[0][1].st_size == 4


def test_a_copy_that_a_writer_may_have_got_is_not_overwritten_after_a_signal(tmp_path, monkeypatch):
    handed_over = []

    def interrupt(order, saver, memory, resources):
        handed_over.append((memory, bytes(memory.view)))
        raise KeyboardInterrupt

    checkpoints = CheckpointManager(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(staging, "hand_over_to_writer", interrupt)
        with pytest.raises(KeyboardInterrupt):
            checkpoints.save({"w": torch.full([3], 1.0)}, 1)
    checkpoints.save({"w": torch.full([3], 2.0)}, 2)
    assert checkpoints.restore()["w"].equal(torch.full([3], 2.0))
    ((memory, content),) = handed_over
    assert bytes(memory.view) == content
