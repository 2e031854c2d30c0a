"""Which paths take a shard that one rank saves alone."""

from dataclasses import replace

import pytest
import torch
import torch.distributed.checkpoint as dcp

from runtime import CheckpointManager, MisuseError
from runtime.base.tensors.local_shards import LocalShard
from runtime.checkpoint.catalog import Catalog
from runtime.checkpoint.save import lone_shards
from runtime.checkpoint.series import Series
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.test_writer import save

RANK = 40517  # No temporary folder has this number by chance.
HALF = {"w": LocalShard(torch.ones(2), [2], [4])}


@pytest.fixture(autouse=True)
def own_rank(monkeypatch):
    monkeypatch.setenv("RANK", str(RANK))
    monkeypatch.delenv("LOCAL_RANK", raising=False)


def decide(folder):
    catalog = Catalog(Series(FolderStore(str(folder))), str(folder))
    lone_shards.refuse_or_warn(catalog, ("w",))


@pytest.mark.parametrize(
    "name", [f"rank{RANK}", f"shard-0{RANK}/policy", f"{RANK}/policy", f"checkpoints_{RANK}"]
)
def test_a_new_path_that_names_the_rank_takes_it_with_a_warning(tmp_path, caplog, name):
    decide(tmp_path / name)
    assert "only by this rank on the same layout" in caplog.text


@pytest.mark.parametrize(
    "name", ["checkpoints", f"rank{RANK}1", f"disk{RANK}/run", f"seed{RANK}", f"qwen-{RANK}.5b"]
)
def test_another_new_path_refuses_it(tmp_path, name):
    with pytest.raises(MisuseError, match=r"state\['w'\] is sharded"):
        CheckpointManager(tmp_path / name).save(HALF, 1, alone=True)


def test_a_path_with_lone_shards_takes_more_whatever_its_name(tmp_path, caplog):
    save(tmp_path, [HALF])
    decide(tmp_path)
    assert "only by this rank on the same layout" in caplog.text


def test_a_path_with_a_whole_step_refuses_it_whatever_its_name(tmp_path):
    folder = tmp_path / f"rank{RANK}"
    folder.mkdir()
    save(folder, [{"w": torch.ones(4)}])
    with pytest.raises(MisuseError, match="without alone=True"):
        decide(folder)


class HalfPlanner(dcp.DefaultSavePlanner):
    """Plan a vector as torch plans the first of two shards of a DTensor."""

    def create_local_plan(self):
        plan = super().create_local_plan()
        (item,) = plan.items
        half = replace(item.tensor_data, size=torch.Size([2 * item.tensor_data.size[0]]))
        return replace(plan, items=[replace(item, tensor_data=half)])


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_a_lone_shard_from_torch_does_not_push_a_whole_step_out(tmp_path):
    manager = CheckpointManager(tmp_path, keep_last_n=1)
    dcp.save({"w": torch.ones(4)}, storage_writer=manager.dcp_writer(1))
    with pytest.raises(dcp.CheckpointException, match=r"state\['w'\] is sharded"):
        dcp.save({"w": torch.ones(2)}, storage_writer=manager.dcp_writer(2), planner=HalfPlanner())
    assert manager.list_checkpoints_sync() == [1]
