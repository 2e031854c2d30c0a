"""Check that the runtime waits for the GPU before the host or another stream uses its results."""

import threading

import standin
import torch
import torch.distributed as dist
from forking import run_checks

from runtime.checkpoint.save.memory import StagingMemory
from runtime.checkpoint.snapshot import Snapshot
from runtime.weights.packing import copy_all
from runtime.weights.planning.plan import LoadBatch
from runtime.weights.process_groups import nccl_backend
from runtime.weights.process_groups.group_backend import TensorMessage
from runtime.weights.process_groups.nccl_backend import NcclBackend
from runtime.weights.receive.destinations import LoaderDestination, ModelDestination
from runtime.weights.receive.thread_clocks import Patience, ThreadClocks
from runtime.weights.send.published_copy import PublishedCopy
from runtime.weights.shards import locate_tensors
from runtime.weights.tensor_group import _unstage
from runtime.wire.gpu_copies import GpuCopy

GPU = torch.device("cuda", 0)
OTHER_GPU = torch.device("cuda", torch.cuda.device_count() - 1)
VALUES = bytes(range(64))


def compute_values(device=GPU):
    """Return a GPU tensor that holds `VALUES` once the current stream has done its work."""
    with torch.cuda.device(device):
        standin.busy(0.2)  # A real GPU would otherwise be done before anybody looks.
    return torch.arange(len(VALUES), dtype=torch.uint8, device=device)


def offload_values(device=GPU):
    """Return a pinned tensor that holds `VALUES` once the current stream has done its work."""
    pinned = torch.zeros(len(VALUES), dtype=torch.uint8).pin_memory()
    return pinned.copy_(compute_values(device), non_blocking=True)


def read_on_another_stream(tensor):
    with torch.cuda.stream(torch.cuda.Stream()):
        return bytes(tensor.tolist())


def publish(weight):
    """Return the bytes that receivers would find in the published copy."""
    model = locate_tensors({"weight": weight}, writable=False)
    copy = PublishedCopy(model.layout)
    copy.fill(model)
    (published,) = copy.tensors.views["weight"]
    return bytes(published.tolist())


def save(weight):
    """Return the bytes that a checkpoint would be written from."""
    snapshot = Snapshot({"weight": weight})
    memory = StagingMemory(snapshot.size)
    memory.fill(snapshot)
    return bytes(memory.view)


def transfer_to_loader(load):
    """Write one weight into a destination that gives it to `load`."""
    layout = locate_tensors({"weight": compute_values()}, writable=False).layout
    destination = LoaderDestination(load, [LoadBatch(layout, range(1))], GPU)
    (weight,) = destination.provide_tensors(0).views["weight"]
    weight.copy_(compute_values())
    destination.complete_rounds(1)


def check_a_request_that_sleeps_for_the_gpu_is_awaited():
    def generate():
        for step in range(3):
            standin.busy(0.5)
            has_begun.set()
            torch.cuda.synchronize()
            steps.append(step)
        may_end.wait()

    steps = []
    has_begun, may_end = threading.Event(), threading.Event()
    compute_values()
    request = threading.Thread(target=generate, daemon=True)
    request.start()
    has_begun.wait()
    clocks = ThreadClocks()
    while not clocks.are_idle([request.ident], Patience(blocked_s=0.1, polling_s=0.1)):
        pass
    may_end.set()
    assert steps == [0, 1, 2]


def check_publish_waits_for_its_copies():
    assert publish(compute_values()) == VALUES


def check_publish_waits_for_offloaded_weights():
    assert publish(offload_values()) == VALUES


def check_publish_waits_for_weights_from_another_gpu():
    assert publish(offload_values(OTHER_GPU)) == VALUES


def check_save_waits_for_its_copies():
    assert VALUES in save(compute_values())


def check_save_waits_for_offloaded_state():
    assert VALUES in save(offload_values())


def check_save_waits_for_state_from_another_gpu():
    assert VALUES in save(offload_values(OTHER_GPU))


def check_an_update_waits_for_an_offloaded_model():
    weight = offload_values()
    ModelDestination(locate_tensors({"weight": weight}, writable=True))
    assert bytes(weight.tolist()) == VALUES


def check_a_call_waits_for_its_queued_copy():
    copy = GpuCopy(compute_values())
    copy.wait()
    assert bytes(copy.view) == VALUES


def check_an_update_waits_for_its_writes_to_the_model():
    weight = torch.empty(len(VALUES), dtype=torch.uint8, device=GPU)
    destination = ModelDestination(locate_tensors({"weight": weight}, writable=True))
    weight.copy_(compute_values())
    destination.wait_for_gpus()
    assert read_on_another_stream(weight) == VALUES


def check_an_update_does_not_wait_after_each_tensor():
    sources = torch.ones(4, 64).pin_memory()
    targets = torch.zeros(4, 64, device=GPU)
    standin.busy(5)
    copy_all(zip(targets, sources, strict=True))
    assert not torch.cuda.current_stream().query()


def check_load_may_read_on_its_own_stream():
    loaded = []

    def load(weights):
        loaded.extend(read_on_another_stream(weight) for _, weight in weights)

    transfer_to_loader(load)
    assert loaded == [VALUES]


def check_each_batch_waits_for_the_streams_of_load():
    loaded = []

    def load(weights):
        ((_, weight),) = weights
        with torch.cuda.stream(torch.cuda.Stream()):
            loaded.append(weight.clone())

    # The memory of this batch goes to the next one, so the wait cannot be left to the end.
    transfer_to_loader(load)
    assert read_on_another_stream(loaded[0]) == VALUES


def check_nccl_waits_for_the_tensors_of_a_round():
    backend = NcclBackend(dist.HashStore(), rank=0, size=1, timeout_s=60, device=GPU)
    backend.connect()
    sent = compute_values()
    received = torch.zeros_like(sent)
    ready = torch.cuda.current_stream().record_event()

    to_itself = [TensorMessage(0, sent, is_send=True), TensorMessage(0, received, is_send=False)]
    for posted in backend.post(to_itself, ready):
        backend.wait(posted)
    assert bytes(received.tolist()) == VALUES


def check_only_a_first_message_is_posted_without_the_lock_of_all_groups():
    backend = NcclBackend(dist.HashStore(), rank=0, size=1, timeout_s=60, device=GPU)
    backend.connect()
    post_batch = backend._post_batch
    was_locked = []

    def record_lock(messages, ready):
        was_locked.append(nccl_backend._launch_lock.locked())
        return post_batch(messages, ready)

    backend._post_batch = record_lock
    sent, received = torch.zeros(2, 1, device=GPU)
    to_itself = [TensorMessage(0, sent, is_send=True), TensorMessage(0, received, is_send=False)]
    for _ in range(3):
        (posted,) = backend.post(to_itself, torch.cuda.current_stream().record_event())
        backend.wait(posted)
    assert was_locked == [False, True, True, True]  # The link's test message comes first.


def check_a_tensor_group_waits_for_the_copy_into_a_strided_tensor():
    strided = torch.zeros(len(VALUES), 2, dtype=torch.uint8, device=GPU)[:, 0]
    _unstage(compute_values(), strided)
    assert read_on_another_stream(strided) == VALUES


if __name__ == "__main__":
    run_checks(globals())
