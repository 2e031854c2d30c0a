"""Check what a bad index and a lack of memory do. Each GPU has 64 MiB."""

import mmap
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import standin
import torch
from forking import run_checks, run_forked
from torch.nn import functional

MIB = 1 << 20

INDEXING_OPERATORS = {
    "embedding": lambda table, indices: functional.embedding(indices, table),
    "index": lambda table, indices: table[indices],
    "index_put": lambda table, indices: table.index_put_((indices,), table[:1].clone()),
    "gather": lambda table, indices: table.gather(0, indices[None]),
    "scatter": lambda table, indices: table.scatter(0, indices[None], 1.0),
    "cross_entropy": lambda table, indices: functional.cross_entropy(table[:1], indices),
}


def make_table():
    return torch.ones(4, 3, device="cuda")


def make_indices(*indices):
    return torch.tensor(indices, device="cuda")


def expect_assert():
    return pytest.raises(torch.AcceleratorError, match=r"^CUDA error: device-side assert triggered")


def allocate(size, device="cuda"):
    return torch.empty(size, dtype=torch.uint8, device=device)


def check_a_bad_index_fails_not_its_operator_but_the_next_wait():
    def use_bad_index(operator):
        table = make_table()
        good_result = operator(table, make_indices(1))
        bad_result = operator(table, make_indices(10))
        assert bad_result.shape == good_result.shape
        with expect_assert():
            torch.cuda.synchronize()

    for name, operator in INDEXING_OPERATORS.items():
        assert run_forked(partial(use_bad_index, operator)) == 0, name


def check_every_later_call_fails_on_every_thread():
    table = make_table()
    stream = torch.cuda.current_stream()
    event = stream.record_event()
    pinned = torch.ones(4, 3).pin_memory()
    table[make_indices(10)]

    calls = [
        make_table,
        table.cpu,
        table.sum,
        table[0, 0].item,
        partial(table.copy_, pinned, non_blocking=True),
        torch.ones(1).pin_memory,
        torch.cuda.mem_get_info,
        torch.cuda.synchronize,
        stream.query,
        stream.synchronize,
        event.query,
        event.synchronize,
        event.record,
    ]
    with ThreadPoolExecutor(1) as pool:
        for call in calls:
            with expect_assert() as raised:
                call()
            assert raised.value.error_code == 710
            with expect_assert():
                pool.submit(call).result()

    host = torch.frombuffer(mmap.mmap(-1, MIB), dtype=torch.uint8)
    with pytest.raises(torch.cuda.CudaError, match="device-side assert triggered"):
        torch.cuda.check_error(torch.cuda.cudart().cudaHostRegister(host.data_ptr(), MIB, 0))
    assert pinned.sum().item() == 12


def check_a_busy_device_fails_only_when_it_reaches_the_kernel():
    table = make_table()
    indices = make_indices(10)
    standin.busy(3600)
    total = table[indices].sum()
    torch.cuda.mem_get_info()
    assert not torch.cuda.current_stream().query()

    standin.busy(0.05)
    table[indices]
    with expect_assert():
        total.item()


def check_errors_of_the_host_leave_the_context_usable():
    table = make_table()
    with pytest.raises(IndexError, match="out of bounds"):
        table[10]
    with pytest.raises(IndexError, match="Dimension out of range"):
        table.index_select(5, make_indices(10))
    with pytest.raises(IndexError, match="shape of the mask"):
        table[make_indices(1, 0).bool()]
    with pytest.raises(RuntimeError, match="same number of dimensions"):
        table.gather(0, make_indices(10))
    with pytest.raises(IndexError, match="out of bounds"):
        table.cpu()[torch.tensor([10])]
    assert table.sum().item() == 12


def check_a_lack_of_memory_fails_only_its_call():
    assert torch.cuda.mem_get_info() == (64 * MIB, 64 * MIB)
    held = allocate(40 * MIB)
    for call in (partial(allocate, 40 * MIB), held.neg, held.cpu().cuda):
        with pytest.raises(torch.OutOfMemoryError, match=r"^CUDA out of memory"):
            call()
    assert torch.cuda.mem_get_info() == (24 * MIB, 64 * MIB)
    assert make_table().sum().item() == 12


def check_a_fraction_limits_the_memory_of_its_device():
    torch.cuda.set_per_process_memory_fraction(0.25)
    assert torch.cuda.get_per_process_memory_fraction() == 0.25
    allocate(16 * MIB)
    allocate(64 * MIB, "cuda:1")
    with pytest.raises(torch.OutOfMemoryError):
        allocate(16 * MIB + 1)


if __name__ == "__main__":
    run_checks(globals())
