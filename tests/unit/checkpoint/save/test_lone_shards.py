"""A shard that one rank saves alone is refused."""

from dataclasses import replace

import pytest
import torch
import torch.distributed.checkpoint as dcp

from runtime import CheckpointManager, MisuseError
from runtime.base.tensors.local_shards import LocalShard

HALF = {"w": LocalShard(torch.ones(2), [2], [4])}


@pytest.mark.parametrize("name", ["checkpoints", "rank0", "multirun/0/checkpoints"])
def test_no_path_takes_half_a_tensor(tmp_path, name):
    with pytest.raises(MisuseError, match=r"state\['w'\] is sharded"):
        CheckpointManager(tmp_path / name).save(HALF, 1, alone=True)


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
