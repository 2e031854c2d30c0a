"""Two tied workers, each of which has its own GPU as device 0, form their group and a mesh."""

import runtime


class Policy:
    def add_ranks(self):
        import torch
        import torch.distributed as dist
        from torch.distributed.device_mesh import init_device_mesh

        runtime.cluster.init_process_group()
        mesh = init_device_mesh("cuda", (1, 2), mesh_dim_names=("data", "tensor"))
        total = torch.tensor([1 + dist.get_rank()]).cuda()
        dist.all_reduce(total, group=mesh.get_group("tensor"))
        return total.device.index, total.item()


with (
    runtime.VirtualCluster([2]) as cluster,
    runtime.WorkerGroup(cluster, Policy, bundle_indices_list=[(0, [0, 1])]) as group,
):
    assert group.run_all_workers_single_data("add_ranks") == [(0, 3), (0, 3)]
print("passed")
