"""What a rank computes on where torch finds no GPU. The cases with GPUs are in `tests/gpu`."""

import importlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from runtime.base import gpu
from runtime.errors import RuntimeFault
from runtime.job import Entry, JobSpec
from runtime.plan import hostinfo
from runtime.worker import rank_setup
from tests.support.worker_process import worker_spec


def checked_rank(folder, device_type=None):
    spec = worker_spec(folder, Entry("object", "m:f"), kind="elastic", node_check=True)
    return replace(spec, job=JobSpec("demo", spec.job.roles, device_type=device_type))


@pytest.mark.parametrize(("count", "found"), [(1, "GPU"), (0, "CPU")])
def test_without_torch_the_devices_of_the_host_count(tmp_path, monkeypatch, count, found):
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    monkeypatch.setattr(hostinfo, "count_gpus", lambda: count)
    assert rank_setup.find_device_type(checked_rank(tmp_path).job) == found
    assert "torch" not in sys.modules


def test_a_torch_that_another_thread_is_importing_is_not_used(tmp_path, monkeypatch):
    (tmp_path / "torch.py").write_text(
        "import sys\nsys.half_way.wait()\nsys.half_way.wait()\nraise ImportError('broken')"
    )
    half_way = threading.Barrier(2, timeout=30)
    monkeypatch.setattr(sys, "half_way", half_way, raising=False)
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(hostinfo, "count_gpus", lambda: 0)
    spec = checked_rank(tmp_path)
    spec = replace(spec, info=replace(spec.info, local_rank=1))  # Rank 0 need not choose a GPU.

    with ThreadPoolExecutor(2) as threads:
        importing = threads.submit(importlib.import_module, "torch")
        half_way.wait()
        try:
            threads.submit(rank_setup.HandlerGpu(spec).enter).result(30)
            assert rank_setup.find_device_type(spec.job) == "CPU"
            assert not gpu.is_cuda_started()
        finally:
            half_way.wait()
        assert isinstance(importing.exception(), ImportError)


def test_a_job_for_gpus_that_finds_none_says_so(tmp_path, caplog):
    with rank_setup.prepare_rank(checked_rank(tmp_path, "GPU")):
        assert gpu.get_selected() is None
    assert "trainer-0 on here computes on the CPU" in caplog.text


def test_the_node_check_passes_whatever_precision_the_entrys_module_has_set(tmp_path):
    import torch

    torch.set_default_dtype(torch.bfloat16)
    torch.set_float32_matmul_precision("medium")
    try:
        with rank_setup.prepare_rank(checked_rank(tmp_path, "CPU")):
            assert torch.get_default_dtype() == torch.bfloat16
    finally:
        torch.set_default_dtype(torch.float32)
        torch.set_float32_matmul_precision("highest")


def test_a_node_that_computes_wrongly_is_named(tmp_path, monkeypatch):
    import torch

    monkeypatch.setattr(torch.Tensor, "__matmul__", torch.Tensor.__add__)
    words = "a matmul on cpu gave a wrong result in trainer-0 on here"
    with pytest.raises(RuntimeFault, match=words), rank_setup.prepare_rank(checked_rank(tmp_path)):
        pass
