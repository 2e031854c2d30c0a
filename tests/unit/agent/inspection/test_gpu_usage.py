"""Which GPUs belong to a worker follows from its pids or, failing that, from its mask."""

import pytest

from runtime.agent.inspection.gpu_usage import find_usage_by_mask, find_usage_by_pids
from runtime.processes.nvidia_smi import GpuReading, ListedGpu, ListedGpuProcess
from runtime.status.messages import WorkerGpuUsage

GPUS = (
    ListedGpu(0, "GPU-aa11", "H100", 90.0, 700, 800),
    ListedGpu(1, "GPU-bb22", "H100", 50.0, 100, 800),
    ListedGpu(2, "GPU-cc33", "H100", None, None, None),
)


def test_the_memory_of_a_workers_processes_is_added_up_unless_a_part_is_unknown():
    processes = [(7, "GPU-aa11", 300), (8, "GPU-bb22", 100), (9, "GPU-cc33", None)]
    reading = GpuReading(GPUS, tuple(ListedGpuProcess(*process) for process in processes))
    assert find_usage_by_pids(reading, {7, 8}) == WorkerGpuUsage((0, 1), 70.0, 400)
    assert find_usage_by_pids(reading, {7, 9}) == WorkerGpuUsage((0, 2), 90.0, None)
    assert find_usage_by_pids(reading, {6}) is None


@pytest.mark.parametrize(
    ("mask", "usage"),
    [
        ("1", WorkerGpuUsage((1,), 50.0, None)),
        ("GPU-aa,GPU-bb22", WorkerGpuUsage((0, 1), 70.0, None)),
        ("2", WorkerGpuUsage((2,), None, None)),
        ("MIG-dd44", None),
        ("", None),
    ],
)
def test_a_mask_gives_the_use_of_its_gpus_and_no_memory(mask, usage):
    assert find_usage_by_mask(GpuReading(GPUS), mask) == usage


def test_the_numbers_of_a_mask_say_nothing_among_different_models():
    reading = GpuReading((GPUS[0]._replace(model="T4"), GPUS[1]))
    assert find_usage_by_mask(reading, "0") is None
    assert find_usage_by_mask(reading, "GPU-aa11") == WorkerGpuUsage((0,), 90.0, None)
