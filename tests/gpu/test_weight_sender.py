"""A worker group on GPUs publishes weights: pinned memory, a bounded cast, and NCCL."""

from tests.support.gpus import choose_gpu_count, standin_env

PROGRAM = """
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import runtime, standin, torch
from pytest import raises
from runtime import VirtualCluster, WorkerGroup
from tests.support.gpus import assert_copied
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

TRAINERS = int(sys.argv[1])
WIDTH = 512
SHARD_BYTES = 2 * 2 * (WIDTH * WIDTH + WIDTH) // TRAINERS


def make_model(seed):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.Linear(WIDTH, WIDTH))


class Trainer:
    def prepare(self):
        self.model = fully_shard(make_model(0), mesh=init_device_mesh("cuda", (TRAINERS,)))
        self.sender = runtime.WeightSender("policy", self.model, dtype=torch.bfloat16)

    def publish(self, version):
        with torch.no_grad():
            for own, whole in zip(self.model.parameters(), make_model(version).parameters()):
                own.to_local().copy_(whole.chunk(TRAINERS)[torch.distributed.get_rank()])
        standin.reset()
        step = mock.patch("runtime.weights.send.published_copy._GPU_COPY_STEP_ELEMENTS", 8 * WIDTH)
        with step:
            self.sender.publish(version)
        assert_copied(to_pinned=SHARD_BYTES, to_pageable=0)
        counters = standin.counters()
        assert counters["peak"] - counters["live"] <= 2 * 2 * 8 * WIDTH, counters
        standin.reset()

    def assert_nothing_went_to_the_gpu(self):
        assert_copied(from_pinned=0, from_pageable=0)

    def release(self):
        # CUDA refuses to pin memory twice. The view keeps the mapping after the release.
        view = self.sender._publisher._copy.tensors.views["0.bias"][0]
        cudart = torch.cuda.cudart()
        # CUDA keeps the error with the calling thread, whose next kernel would raise it.
        with ThreadPoolExecutor() as pool:
            refused = pool.submit(cudart.cudaHostRegister, view.data_ptr(), view.nbytes, 0)
        assert int(refused.result()) != 0
        self.sender.release()
        assert int(cudart.cudaHostRegister(view.data_ptr(), view.nbytes, 0)) == 0
        cudart.cudaHostUnregister(view.data_ptr())


class Engine:
    def prepare(self):
        self.model = make_model(99).to("cuda", torch.bfloat16)
        self.receiver = runtime.WeightReceiver("policy", self.model, verify=True, pause_mode="keep")

    def fetch(self, version):
        assert self.receiver.update(min_version=version) == version
        expected = make_model(version).to("cuda", torch.bfloat16).state_dict()
        torch.testing.assert_close(self.model.state_dict(), expected, rtol=0, atol=0)

    async def fetch_behind_a_queued_read(self, version):
        with torch.cuda.stream(torch.cuda.Stream()):
            old_weight = self.model[0].weight.clone()
        assert await self.receiver.update_async() == version
        assert old_weight.equal(make_model(version - 1).to("cuda", torch.bfloat16)[0].weight)

    def fetch_as_in_a_container(self, version):
        with mock.patch("runtime.weights.receive.connections.map_copy", return_value=None):
            self.fetch(version)

    def get_backend_name(self):
        return self.receiver._state.backend_name

    def find_senders_gone(self):
        with raises((runtime.Closed, runtime.PeerLostError), match="no further version"):
            self.receiver.update(min_version=10)


def each(group, method, *args):
    return group.run_all_workers_single_data(method, *args)


with VirtualCluster([1]) as small, WorkerGroup(small, Engine) as engine:
    with VirtualCluster([TRAINERS], communication_backend="nccl") as large:
        with WorkerGroup(large, Trainer) as trainers:
            each(trainers, "prepare")
            each(engine, "prepare")
            for version in (1, 2):
                each(trainers, "publish", version)
                if version == 2:
                    each(engine, "fetch_behind_a_queued_read", version)
                each(engine, "fetch", version)
                each(trainers, "assert_nothing_went_to_the_gpu")

            each(trainers, "release")
            for version in (3, 4):
                each(trainers, "publish", version)
                each(engine, "fetch_as_in_a_container", version)
                # The NCCL helpers copy the bytes to the GPUs, and the trainers do not.
                each(trainers, "assert_nothing_went_to_the_gpu")
                assert each(engine, "get_backend_name") == ["NCCL"]
    each(engine, "find_senders_gone")
print("all checks have passed")
"""


def test_a_worker_group_publishes_through_pinned_memory(write, shell):
    count = choose_gpu_count(3)
    trainers = count - 1
    variables = " ".join(f"{name}='{value}'" for name, value in standin_env(count).items())
    output = shell(f"{variables} python {write('program.py', PROGRAM)} {trainers}")
    assert "all checks have passed" in output
    assert "Traceback" not in output
