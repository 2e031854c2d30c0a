"""The writer and reader for `torch.distributed.checkpoint`: their warnings and refusals."""

import pytest
import torch
import torch.distributed.checkpoint as dcp

from runtime import CheckpointManager, MisuseError

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


def make_state(kind=torch.optim.Adam, *, is_trained):
    model = torch.nn.Linear(2, 2)
    optimizer = kind(model.parameters())
    if is_trained:
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    return {"model": model, "optimizer": optimizer}


def test_only_a_new_optimizer_is_warned_of(tmp_path, caplog):
    manager = CheckpointManager(tmp_path)
    dcp.save(make_state(is_trained=True), storage_writer=manager.dcp_writer(1))

    dcp.load(make_state(is_trained=True), storage_reader=manager.dcp_reader())
    dcp.load({"model": torch.nn.Linear(2, 2)}, storage_reader=manager.dcp_reader())
    assert "moments" not in caplog.text
    dcp.load(make_state(is_trained=False), storage_reader=manager.dcp_reader())
    assert "leaves out the moments that step 1 has" in caplog.text


def test_an_optimizer_without_moments_loses_none(tmp_path, caplog):
    manager = CheckpointManager(tmp_path)
    dcp.save(make_state(torch.optim.SGD, is_trained=True), storage_writer=manager.dcp_writer(1))
    dcp.load(make_state(torch.optim.SGD, is_trained=False), storage_reader=manager.dcp_reader())
    assert "moments" not in caplog.text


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
