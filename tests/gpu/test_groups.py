"""Worker groups on GPUs: the device of each worker, their process group, and their reservations."""

from textwrap import dedent

import pytest

from tests.support.gpus import choose_gpu_count, need_standin, standin_env

HEAD = """
import asyncio, os, threading, time
import runtime, standin, torch
from pytest import raises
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
"""


@pytest.fixture
def run(write, shell):
    def run(count, code):
        variables = " ".join(f"{name}='{value}'" for name, value in standin_env(count).items())
        return shell(f"{variables} python {write('program.py', HEAD + dedent(code))}")

    return run


def test_each_worker_is_on_the_gpu_of_its_bundle(run, write):
    write("asks_cuda.py", "import torch\ntorch.cuda.is_available()\nclass Argument: pass")
    output = run(
        choose_gpu_count(4),
        """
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

        class Late:
            def __init__(self):
                os.environ["PYTORCH_CUDA_ALLOC_CONF"] = "expandable_segments:True"

        WorkerGroup(cluster, Late, workers_per_node=1)
    """,
    )
    assert output.count("the constructor has changed PYTORCH_CUDA_ALLOC_CONF") == 1


def test_accelerate_trains_in_a_group_whose_devices_go_by_rank(run):
    output = run(
        choose_gpu_count(4),
        """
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
    """,
    )
    assert output.count("from its own GPU, cuda:0, to cuda:1") == 1


def test_a_group_whose_connect_hangs_says_what_to_check(run):
    need_standin("whose NCCL can be told to hang")
    run(
        2,
        """
    with VirtualCluster([2], communication_backend="nccl") as cluster:
        hang = {"NCCL_STANDIN_HANG": 1, "RUNTIME_PROCESS_GROUP_START_TIMEOUT_S": 10}
        error = raises(runtime.WorkerFailureError, WorkerGroup, cluster, Worker, env_vars=hang)
        error.match("(?s)forming the process group.*after 10 s.*NCCL_DEBUG=INFO")

        class OwnGroup:
            def __init__(self):
                torch.distributed.init_process_group()

        hang["RUNTIME_PROCESS_GROUP_START_TIMEOUT_S"] = 1
        error = raises(runtime.WorkerFailureError, WorkerGroup, cluster, OwnGroup, env_vars=hang)
        error.match("still connecting to the other ranks with NCCL")
    """,
    )


def test_a_group_on_one_gpu_says_what_to_check(run):
    run(
        2,
        """
    with VirtualCluster([2], communication_backend="nccl") as cluster:
        one_gpu = {"CUDA_VISIBLE_DEVICES": NAMES[0]}
        error = raises(runtime.WorkerFailureError, WorkerGroup, cluster, Worker, env_vars=one_gpu)
        error.match("(?s)Duplicate GPU.*a different GPU for each rank")
    """,
    )


def test_clusters_and_roles_share_gpus_by_fractions_and_wait_for_room(run):
    run(
        2,
        """
    class Judge:
        @runtime.rpc
        def gpu(self):
            torch.cuda.init()
            return standin.physical()

    def judge(share):
        return runtime.JobBuilder().role("judge").run(Judge).resource(accelerator=share)

    halves = VirtualCluster([3], gpus_per_bundle=0.5, name="halves")
    assert halves.get_placement_groups()[0].gpu_ids == (NAMES[0], NAMES[0], NAMES[1])
    raises(runtime.ResourceInsufficientError, runtime.add_roles, judge(1)).match("halves holds 1.5")
    assert runtime.add_roles(judge(0.5)).call("gpu").result() == [1]
    raises(runtime.MisuseError, WorkerGroup, halves, Worker, rank_based_gpu_selection=True)
    sharing = WorkerGroup(halves, Worker)
    assert gpus(sharing) == [0, 0, 1]
    wrap = lambda _: runtime.cluster.ddp(torch.nn.Linear(1, 1).cuda())
    raises(runtime.WorkerFailureError, each, sharing, wrap).match("communication_backend='nccl'")

    impatient = VirtualCluster([1], wait=True, timeout=0.2)
    raises(runtime.Timeout, impatient.get_placement_groups).match("halves holds 1.5")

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
    """,
    )


def test_a_restarted_driver_gets_the_gpus_of_its_old_group(write, shell):
    driver = """
        group = WorkerGroup(VirtualCluster([2]), Worker)
        print("attempt", os.environ["TORCHELASTIC_RESTART_COUNT"], gpus(group), flush=True)
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), 9)
    """
    write("driver.py", HEAD + dedent(driver))
    variables = " ".join(f"{name}='{value}'" for name, value in standin_env(2).items())
    output = shell(f"{variables} python -m runtime.launch -n 1 --max-restarts 1 driver.py")
    assert "attempt 0 [0, 1]" in output
    assert "attempt 1 [0, 1]" in output


def test_unseeded_draws_on_a_gpu_are_named_once_if_the_script_is_seeded(run):
    output = run(
        choose_gpu_count(2),
        """
    torch.manual_seed(0)
    with VirtualCluster([2]) as cluster:
        for make in (torch.ones, torch.rand):
            with WorkerGroup(cluster, Worker) as group:
                each(group, lambda worker: make(1, device="cuda").item())
    """,
    )
    assert output.count("unseeded random numbers") == 1
