"""Drive worker groups on GPUs. The arguments name the checks, which share one job."""

import asyncio
import os
import sys
import threading
import time

import pytest
import standin
import torch

import runtime
from runtime import VirtualCluster, WorkerBuilder, WorkerGroup

# These are the GPUs as a mask names them. Only real GPUs come with a mask.
NAMES = os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(",")
# No rank gets the GPU of its own number.
CHOSEN = [3, 1] if len(NAMES) == 4 else [1, 0]


class Worker:
    def __init__(self, *args):
        self.constructor = torch.cuda.is_initialized() and standin.physical()
        self.task = asyncio.create_task(self.awaited())

    async def of_task(self):
        return await self.task

    def do(self, function):
        return function(self)

    async def awaited(self):
        return standin.physical()


def each(group, function):
    return group.run_all_workers_single_data("do", function)


def gpus(group):
    return each(group, lambda worker: worker.constructor)


def check_each_worker_is_on_the_gpu_of_its_bundle():
    import asks_cuda

    def train(worker):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(torch.nn.Linear(4, 4), mesh=init_device_mesh("cuda", (2,)))
        model(torch.ones(4, device="cuda")).sum().backward()
        flag = torch.ones(1)
        torch.distributed.all_reduce(flag)
        return standin.physical(), model.bias.grad.full_tensor().sum().item(), flag.item()

    with VirtualCluster([2], gpu_ids=CHOSEN, communication_backend="nccl") as cluster:
        with WorkerGroup(cluster, Worker) as group:
            assert gpus(group) == CHOSEN
            assert group.run_all_workers_single_data("of_task") == CHOSEN
            assert each(group, train) == [(gpu, 4, 2) for gpu in CHOSEN]

        # Unpickling the argument starts CUDA, which must see both GPUs by then.
        builder = WorkerBuilder(Worker, asks_cuda.Argument())
        with WorkerGroup(cluster, builder, bundle_indices_list=[(0, [0, 1])]) as tied:
            assert gpus(tied) == CHOSEN
            assert each(tied, lambda _: torch.ones(1, device="cuda:1").item()) == [1, 1]

        all_gpus = {"CUDA_VISIBLE_DEVICES": ",".join(NAMES)}
        with WorkerGroup(cluster, Worker, env_vars=all_gpus) as wide:
            assert gpus(wide) == wide.run_all_workers_single_data("awaited") == CHOSEN


def check_accelerate_trains_where_devices_go_by_rank():
    class Accelerated(Worker):
        def __init__(self):
            import accelerate

            runtime.cluster.init_process_group()
            self.accelerator = accelerate.Accelerator()
            self.model = self.accelerator.prepare(torch.nn.Linear(1, 1))

        def step(self):
            batch = torch.full((1,), float(os.environ["RANK"]), device=self.accelerator.device)
            self.accelerator.backward(self.model(batch).sum())
            flag = torch.ones(1)
            torch.distributed.all_reduce(flag)
            return standin.physical(), self.model.module.weight.grad.item(), flag.item()

    class ByLocalRank:
        def __init__(self):
            torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))

    with VirtualCluster([2], gpu_ids=CHOSEN) as cluster:
        with WorkerGroup(cluster, Accelerated, rank_based_gpu_selection=True) as group:
            assert group.run_all_workers_single_data("step") == [(gpu, 0.5, 2) for gpu in CHOSEN]
        WorkerGroup(cluster, ByLocalRank, bundle_indices_list=[(0, [0, 1])])


def check_a_connect_that_hangs():
    with VirtualCluster([2], communication_backend="nccl") as cluster:
        hang = {"NCCL_STANDIN_HANG": 1, "RUNTIME_PROCESS_GROUP_START_TIMEOUT_S": 10}
        with pytest.raises(
            runtime.WorkerFailureError,
            match=r"(?s)forming the process group.*after 10 s.*NCCL_DEBUG=INFO",
        ):
            WorkerGroup(cluster, Worker, env_vars=hang)

        class OwnGroup:
            def __init__(self):
                torch.distributed.init_process_group()

        hang["RUNTIME_PROCESS_GROUP_START_TIMEOUT_S"] = 1
        with pytest.raises(
            runtime.WorkerFailureError, match=r"still connecting to the other ranks with NCCL"
        ):
            WorkerGroup(cluster, OwnGroup, env_vars=hang)


def check_a_group_on_one_gpu():
    with VirtualCluster([2], communication_backend="nccl") as cluster:
        one_gpu = {"CUDA_VISIBLE_DEVICES": NAMES[0]}
        with pytest.raises(
            runtime.WorkerFailureError, match=r"(?s)Duplicate GPU.*a different GPU for each rank"
        ):
            WorkerGroup(cluster, Worker, env_vars=one_gpu)


def check_fractions_and_waiting_for_room():
    class Judge:
        @runtime.rpc
        def gpu(self):
            torch.cuda.init()
            return standin.physical()

    def judge(share):
        return runtime.JobBuilder().role("judge").run(Judge).resource(accelerator=share)

    halves = VirtualCluster([3], gpus_per_bundle=0.5, name="halves")
    assert halves.get_placement_groups()[0].gpu_ids == (NAMES[0], NAMES[0], NAMES[1])
    with pytest.raises(runtime.ResourceInsufficientError, match=r"halves holds 1.5"):
        runtime.add_roles(judge(1))
    assert runtime.add_roles(judge(0.5)).call("gpu").result() == [1]
    with pytest.raises(runtime.MisuseError):
        WorkerGroup(halves, Worker, rank_based_gpu_selection=True)
    sharing = WorkerGroup(halves, Worker)
    assert gpus(sharing) == [0, 0, 1]

    def wrap(_):
        return runtime.cluster.ddp(torch.nn.Linear(1, 1).cuda())

    with pytest.raises(runtime.WorkerFailureError, match=r"communication_backend='nccl'"):
        each(sharing, wrap)

    impatient = VirtualCluster([1], wait=True, timeout=0.2)
    with pytest.raises(runtime.Timeout, match=r"halves holds 1.5"):
        impatient.get_placement_groups()

    # The request that has timed out must not take the GPU that becomes free.
    patient = VirtualCluster([1], wait=True)
    found = []
    waiting = threading.Thread(target=lambda: found.extend(gpus(WorkerGroup(patient, Worker))))
    waiting.start()
    while not patient._bundles:
        time.sleep(0.01)
    halves.shutdown()
    waiting.join()
    assert found == [0]


def check_a_restart_of_the_driver():
    group = WorkerGroup(VirtualCluster([2]), Worker)
    print("attempt", os.environ["TORCHELASTIC_RESTART_COUNT"], gpus(group), flush=True)
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), 9)


for name in sys.argv[1:]:
    globals()[name]()
