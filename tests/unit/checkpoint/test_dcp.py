"""The writer and reader for `torch.distributed.checkpoint`."""

import io

import pytest
import torch
import torch.distributed.checkpoint as dcp

from runtime import CheckpointError, CheckpointManager, MisuseError
from tests.unit.checkpoint.saves import bits, save

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


def test_a_checkpoint_id_is_refused_since_the_manager_has_the_path(tmp_path):
    manager = CheckpointManager(tmp_path / "ours")
    state = {"weight": torch.ones(2)}
    elsewhere = tmp_path / "elsewhere"
    writer = manager.dcp_writer(1)
    assert not writer.validate_checkpoint_id(elsewhere)
    with pytest.raises(MisuseError, match="leave checkpoint_id out"):
        dcp.save(state, checkpoint_id=elsewhere, storage_writer=writer)
    assert manager.list_checkpoints_sync() == []

    dcp.save(state, storage_writer=writer)
    with pytest.raises(MisuseError, match="leave checkpoint_id out"):
        dcp.load(state, checkpoint_id=elsewhere, storage_reader=manager.dcp_reader())


def make_nested_state(value):
    matrix = torch.arange(6.0).view(2, 3) * value
    return {"layers": [{"w": matrix}, [matrix + 1, value]], "sizes": [value, 2], "step": value}


@pytest.mark.parametrize("is_by_torch", [False, True])
def test_nested_values_come_back_in_both_ways_whoever_has_saved_them(tmp_path, is_by_torch):
    manager = CheckpointManager(tmp_path)
    saved = make_nested_state(3)
    if is_by_torch:
        dcp.save(saved, storage_writer=manager.dcp_writer(0))
    else:
        assert not save(tmp_path, saved, step=0)
    loaded = make_nested_state(0)
    dcp.load(loaded, storage_reader=manager.dcp_reader(0))
    assert bits(loaded) == bits(manager.restore()) == bits(saved)
    paths = manager.dcp_reader().read_metadata().planner_data
    assert paths["layers.0.w"] == ("layers", 0, "w")


def test_ranks_that_do_not_work_together_are_refused(tmp_path):
    manager = CheckpointManager(tmp_path)
    assert not save(tmp_path, {"n": 1})
    with pytest.raises(MisuseError, match="of an earlier run"):
        manager.dcp_writer(2)
    manager.dcp_reader()
    writer = manager.dcp_writer(2)
    writer.set_up_storage_writer(True)
    with pytest.raises(MisuseError, match="use_collectives=False"):
        writer.set_up_storage_writer(True, use_collectives=False)
    plans = [dcp.LoadPlan([], storage_data=folder) for folder in "ab"]
    with pytest.raises(CheckpointError, match=r"see different checkpoints \(a, b\)"):
        manager.dcp_reader().prepare_global_plan(plans)


@pytest.mark.usefixtures("writer_on_thread")
@pytest.mark.parametrize("is_by_torch", [False, True])
def test_a_save_removes_orphaned_parts_but_not_those_of_an_open_writer(tmp_path, is_by_torch):
    manager = CheckpointManager(tmp_path)
    folders = [tmp_path / f"checkpoint-{step}.0123456789ab.parts" for step in (1, 2)]
    for folder in folders:
        folder.mkdir()
    _open_writer = manager.dcp_writer(2)
    if is_by_torch:
        dcp.save({"n": 3}, storage_writer=manager.dcp_writer(3))
    else:
        manager.save({"n": 3}, 3).committed.result()
    assert [folder.exists() for folder in folders] == [False, True]


@pytest.mark.parametrize("repeats", [0, 1, 30_000])
def test_a_byte_stream_keeps_its_content_and_position(tmp_path, repeats):
    stream = io.BytesIO(b"abc" * repeats)
    stream.seek(repeats)
    manager = CheckpointManager(tmp_path)
    dcp.save({"losses": stream}, storage_writer=manager.dcp_writer(1))

    loaded = {"losses": io.BytesIO()}
    dcp.load(loaded, storage_reader=manager.dcp_reader())
    restored = [manager.restore({"losses": target}) for target in (None, io.BytesIO(b"old"))]
    for state in (loaded, *restored):
        assert state["losses"].getvalue() == b"abc" * repeats
        assert state["losses"].tell() == repeats
