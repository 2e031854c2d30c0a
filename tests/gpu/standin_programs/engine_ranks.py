"""Update two imitated ranks of vLLM on GPUs, whole and sliced, from a sender of their host."""

import os
import signal
from pathlib import Path
from unittest import mock

import standin
import torch

import runtime
from runtime.integrations.vllm import VllmWeightReceiver
from runtime.integrations.vllm.rank_weights import RankWeights
from tests.support import vllm_standin
from tests.support.gpus import assert_copied
from tests.support.planning_loader import SLICED_BYTES, WHOLE_BYTES, PlanningLoader, make_weights
from tests.unit.control.threaded_job import wait_until


class GpuWorker(vllm_standin.Worker):
    def __init__(self, rank, size):
        super().__init__(rank, size)
        torch.cuda.set_device(rank)
        self.loader = PlanningLoader(rank, f"cuda:{rank}")
        self.weights = RankWeights(self.loader)
        self.weight_transfer_engine.weights = self.weights

    def start_weight_update(self):
        standin.reset()

    def check(self, version, size_bytes):
        assert self.weights._receiver.received_bytes == size_bytes, "other bytes were fetched"
        assert_copied(from_pinned=size_bytes, from_pageable=0)
        [mapping] = self.weights._receiver._state.connections._mapping_by_peer.values()
        assert mapping.copy._pin.is_held, "CUDA has not pinned the mapping"
        assert self.loader.has_version(version), "the values are wrong"

    def lose_plan(self):
        self.loader.plan_slices = mock.Mock(side_effect=RuntimeError("it reloads layerwise"))
        self.loader.model["rows"].data = self.loader.model["rows"].data.clone()


def maps_weights(process):
    """Return whether a process maps the copy. A pin for the GPU would keep it mapped."""
    return "memfd:runtime-weights" in Path(f"/proc/{process.pid}/maps").read_text()


def update(version, size_bytes):
    sender.publish(
        version, tensors={name: whole.cuda() for name, whole in make_weights(version).items()}
    )
    assert receiver.update(min_version=version) == version
    errors = llm.collective_rpc("check", [version, size_bytes])
    assert errors == [None, None], errors


vllm_standin.Worker = GpuWorker
llm = vllm_standin.Llm("fork", "fork")
sender = runtime.WeightSender("policy", {})
receiver = VllmWeightReceiver("policy", llm, sharded=True)

update(1, WHOLE_BYTES)
update(2, SLICED_BYTES)
assert all(map(maps_weights, llm.processes))
sender.release()
assert not any(map(maps_weights, llm.processes))
update(3, SLICED_BYTES)

# A frozen receiver does not hold the sender up, and lets go when it wakes.
os.kill(llm.processes[0].pid, signal.SIGSTOP)
with mock.patch("runtime.weights.send.publisher._UNMAP_TIMEOUT_S", 1):
    sender.release()
os.kill(llm.processes[0].pid, signal.SIGCONT)
wait_until(lambda: not any(map(maps_weights, llm.processes)))

llm.collective_rpc("lose_plan")
update(4, WHOLE_BYTES)
update(5, WHOLE_BYTES)
print("all checks have passed")
