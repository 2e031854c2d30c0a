"""Check the rules of streams on two GPUs. Each `check_race_*` must end in an abort."""

import time
from concurrent.futures import ThreadPoolExecutor

import standin
import torch
from forking import run_checks
from standin import communicator

from runtime.weights.process_groups.group_backend import TensorMessage


def make_ones(device="cuda"):
    return torch.ones(4, device=device)


def make_finished_ones(device="cuda"):
    tensor = make_ones(device)
    torch.cuda.synchronize(device)
    return tensor


def run_on_new_stream(function, *args):
    stream = torch.cuda.Stream()
    with torch.cuda.stream(stream):
        function(*args)
    return stream


def check_each_thread_has_a_current_stream_for_each_device():
    default = torch.cuda.default_stream()
    stream = torch.cuda.Stream()
    with torch.cuda.stream(stream), ThreadPoolExecutor() as pool:
        assert torch.cuda.current_stream() == stream != default
        assert torch.cuda.current_stream(1) == torch.cuda.default_stream(1)
        assert pool.submit(torch.cuda.current_stream).result() == default
    assert torch.cuda.current_stream() == default


def check_new_streams_come_from_a_pool():
    ids = [torch.cuda.Stream().stream_id for _ in range(64)]
    assert len(set(ids)) == 32
    assert ids[:32] == ids[32:]


# -- reads and writes -----------------------------------------------------------------------------


def check_race_of_a_read_after_a_write():
    run_on_new_stream(make_ones().sum)


def check_race_of_a_write_after_a_read():
    tensor = make_finished_ones()
    run_on_new_stream(tensor.sum)
    tensor.zero_()


def check_race_of_writes_to_overlapping_views():
    tensor = make_finished_ones()
    run_on_new_stream(tensor[:3].zero_)
    tensor[2:].zero_()


def check_race_after_an_event_that_was_recorded_too_early():
    event = torch.cuda.current_stream().record_event()
    tensor = make_ones()
    event.synchronize()
    run_on_new_stream(tensor.sum)


def check_race_after_a_wait_for_another_device():
    tensor = make_ones()
    torch.cuda.synchronize(1)
    run_on_new_stream(tensor.sum)


def check_race_after_a_query_that_says_no():
    tensor = make_ones()
    standin.busy(3600)
    assert not torch.cuda.current_stream().query()
    run_on_new_stream(tensor.sum)


def check_streams_may_read_together_and_write_apart():
    tensor = make_finished_ones()
    run_on_new_stream(tensor.sum)
    tensor.sum()
    torch.cuda.synchronize()
    run_on_new_stream(tensor[:2].zero_)
    tensor[2:].zero_()


def check_each_wait_of_the_host_orders():
    stream = torch.cuda.current_stream()
    for wait in (
        torch.cuda.synchronize,
        stream.synchronize,
        stream.query,
        lambda: stream.record_event().synchronize(),
        lambda: stream.record_event().query(),
        lambda: make_ones().cpu(),
        lambda: make_ones().sum().item(),
    ):
        tensor = make_ones()
        wait()
        run_on_new_stream(tensor.zero_).synchronize()


def check_waits_of_streams_are_passed_on():
    tensor = make_ones()
    second = torch.cuda.Stream()
    third = torch.cuda.Stream()
    second.wait_stream(torch.cuda.current_stream())
    third.wait_event(second.record_event())
    with torch.cuda.stream(third):
        tensor.zero_()


def check_a_copy_between_devices_is_ordered_on_both():
    source = make_ones("cuda:0")
    target = make_ones("cuda:1")
    target.copy_(source)
    source.zero_()
    target.zero_()


def check_an_alias_from_dlpack_may_race():
    alias = torch.from_dlpack(torch.to_dlpack(make_ones()))
    run_on_new_stream(alias.sum)


# -- freed memory ---------------------------------------------------------------------------------


def check_race_of_freed_memory_with_the_next_tensor():
    run_on_new_stream(make_finished_ones().sum)
    make_ones()


def check_freed_memory_waits_for_a_recorded_stream():
    tensor = make_finished_ones()
    tensor.record_stream(run_on_new_stream(tensor.sum))
    del tensor
    make_ones()


def check_the_owner_of_freed_memory_may_wait_after_the_free():
    stream = run_on_new_stream(make_finished_ones().sum)
    torch.cuda.current_stream().wait_stream(stream)
    make_ones()


# -- copies to pinned memory ----------------------------------------------------------------------


def check_a_queued_copy_arrives_when_the_host_waits_for_it():
    pinned = torch.zeros(4).pin_memory()
    tensor = make_ones()
    too_early = torch.cuda.current_stream().record_event()
    pinned.copy_(tensor, non_blocking=True)
    copied = torch.cuda.current_stream().record_event()
    tensor.add_(1)

    too_early.synchronize()
    torch.cuda.Stream().synchronize()
    assert pinned.tolist() == [0] * 4
    copied.synchronize()
    assert pinned.tolist() == [1] * 4


def check_a_stream_reads_back_its_queued_copy():
    pinned = torch.zeros(4).pin_memory()
    pinned.copy_(make_ones(), non_blocking=True)
    assert pinned.cuda(non_blocking=True).tolist() == [1] * 4


# -- batches of sends and receives ----------------------------------------------------------------


def post_to_itself(sent, received):
    """Return a new communicator, and the event after its batch that moves `sent` to `received`."""
    group = communicator.NcclCommunicator(communicator.make_unique_id(), 0, 1, max_channels=1)
    while not group.is_idle():
        time.sleep(0.001)
    stream = communicator.create_stream(sent.device)
    stream.wait_stream(torch.cuda.current_stream())
    group.post([TensorMessage(0, sent, True), TensorMessage(0, received, False)], stream)
    end = torch.cuda.Event()
    end.record(stream)
    return group, end


def check_race_of_a_write_with_an_open_batch():
    sent = make_ones()
    post_to_itself(sent, make_ones())
    sent.zero_()


def check_a_wait_ends_a_batch():
    received = make_ones()
    _, end = post_to_itself(make_ones(), received)
    end.synchronize()
    received.zero_()


def check_an_abort_ends_a_batch():
    received = make_ones()
    group, _ = post_to_itself(make_ones(), received)
    group.abort()
    received.zero_()


if __name__ == "__main__":
    run_checks(globals())
