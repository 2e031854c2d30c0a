"""Two trainers publish shards while they train, and two engines fetch each version by NCCL.

The trainers then go on while engine 1 is killed in the middle of transfers.
"""

import itertools
import os
import signal

import common
import torch
import torch.distributed as dist

import runtime
import runtime.weights.planning.plan
from runtime.weights.receive.attempt import UpdateAttempt
from runtime.worker.watcher.flight_recorder import FlightRecorder

VERSIONS = int(os.environ["VERSIONS"])
KILLS = int(os.environ["KILLS"])
common.fetch_as_from_another_host()

# Only trainer 0 has the first tensor, which is a batch of three rounds. So the engine with `load=`
# first connects to trainer 1 in the middle of a transfer.
FIRST_STAGE = "w12000"
runtime.weights.planning.plan.BATCH_BYTES = 64 * 1024


def train():
    rank = common.ME.rank
    shards = {}
    for name, whole in common.make_weights(0).items():
        half = len(whole) // 2
        shards[name] = runtime.TensorShard(whole[:half].cuda(), (rank * half,), whole.shape)
    del shards[FIRST_STAGE]
    first_stage = {FIRST_STAGE: common.make_gpu_weights(0)[FIRST_STAGE]} if rank == 0 else {}
    sender = runtime.WeightSender("policy", first_stage | shards)

    def set_shards(version):
        weights = common.make_weights(version)
        for name, tensor in first_stage.items():
            tensor.copy_(weights[name].pin_memory(), non_blocking=True)
        for name, shard in shards.items():
            shard.local.copy_(weights[name].chunk(2)[rank].pin_memory(), non_blocking=True)

    def train_until(condition):
        """Run collectives and empty the cache, until `condition` holds on both ranks."""
        while True:
            activations = torch.empty(2**20, device="cuda")
            common.queue_kernel(0.01)
            votes = torch.tensor([int(condition())]).cuda()
            dist.all_reduce(votes)
            del activations
            torch.cuda.empty_cache()
            if votes.item() == 2:
                return

    reserved = set()
    for version in range(VERSIONS):
        set_shards(version)
        delivery = sender.publish_async(version, wait="engine")
        set_shards(VERSIONS)
        train_until(delivery.done)
        assert not delivery.result().failed
        if version >= 2:
            reserved.add(torch.cuda.memory_reserved())
    assert len(reserved) == 1, reserved
    runtime.kv.put(f"delivered by {rank}", True)

    # The recorder holds this rank's own collectives, and nothing of the transfers.
    recorder = FlightRecorder(common.ME.name, "", describe_call_path=lambda _: ())
    (arrivals,) = recorder.list_arrivals()
    assert {name.partition(":")[2] for name, _ in arrivals.operations} == {"all_reduce"}
    assert len(arrivals.entered_at) >= VERSIONS

    train_until(lambda: runtime.kv.get("survived", None) is not None)
    assert common.ME.restart_count == 0


def fetch_each_version():
    # One engine is written in place, and the other takes new tensors.
    if common.ME.rank == 0:
        weights = common.make_gpu_weights(VERSIONS)
        receiver = runtime.WeightReceiver("policy", weights, share=False)
    else:
        weights = {}
        torch.cuda.init()
        receiver = runtime.WeightReceiver("policy", load=weights.update, share=False)
    with receiver:
        for version in range(VERSIONS):
            assert receiver.update(min_version=version) == version
            with torch.cuda.stream(torch.cuda.Stream()):
                common.assert_version(weights, version)
        assert receiver._state.backend_name == "NCCL"


def die_in_a_transfer():
    # The other engine may still fetch the last version, whose delivery must see no death.
    for rank in range(2):
        next(runtime.kv.watch(f"delivered by {rank}"))

    rounds = itertools.count()
    last_round = common.ME.restart_count % 3

    def finish_round_or_die(attempt):
        if attempt.has_begun_writing and next(rounds) == last_round:
            print("killed in a transfer", flush=True)
            os.kill(os.getpid(), signal.SIGKILL)

    UpdateAttempt._note_progress = finish_round_or_die
    runtime.WeightReceiver("policy", common.make_gpu_weights(0), share=False).update()
    raise AssertionError("the transfer had too few rounds")


def fetch_last_version():
    weights = common.make_gpu_weights(0)
    receiver = runtime.WeightReceiver("policy", weights, share=False)
    common.assert_version(weights, receiver.update())
    assert receiver._state.backend_name == "NCCL"
    runtime.kv.put("survived", True)


if common.ME.role == "trainer":
    dist.init_process_group("nccl")
    train()
    dist.destroy_process_group()
else:
    if common.ME.restart_count == 0:
        fetch_each_version()
    if common.ME.rank == 1 and common.ME.restart_count < KILLS:
        die_in_a_transfer()
    if common.ME.rank == 1:
        fetch_last_version()
print("passed")
