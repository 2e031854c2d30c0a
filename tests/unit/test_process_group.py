"""Which device a worker computes on, and with which backend it meets the others. torch is a fake: of the real
one only the answers count."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path
from typing import Literal
from unittest.mock import MagicMock

import pytest

from runtime import process_group
from runtime.job import Entry, JobSpec
from runtime.launcher import around
from runtime.plan.plan import WorkerSpec
from tests.support.worker_process import worker_spec

_GPUS = 4


@pytest.fixture
def torch(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    """A torch that finds four GPUs."""
    fake = MagicMock()
    fake.cuda.is_available.return_value = True
    fake.cuda.device_count.return_value = _GPUS
    fake.device = str
    fake.distributed.rendezvous.return_value = iter([(MagicMock(), 0, 1)])
    monkeypatch.setitem(sys.modules, "torch", fake)
    monkeypatch.setitem(sys.modules, "torch.distributed", fake.distributed)
    return fake


def _spec(
    folder: Path,
    device_type: Literal["CPU", "GPU"] | None = None,
    kind: Literal["elastic", "simple"] = "elastic",
) -> WorkerSpec:
    """Local rank 2 of a job that says `device_type`."""
    spec = worker_spec(folder, Entry("object", "m:f"), kind=kind, init_process_group=True)
    job = JobSpec("demo", spec.job.roles, device_type=device_type)
    return replace(spec, job=job, info=replace(spec.info, local_rank=2))


@pytest.mark.parametrize(
    ("said", "has_gpus", "backend", "found"),
    [
        (None, True, "cpu:gloo,cuda:nccl", "GPU"),
        ("GPU", True, "cpu:gloo,cuda:nccl", "GPU"),
        ("CPU", True, "gloo", "CPU"),
        (None, False, "gloo", "CPU"),
    ],
)
def test_the_worker_finds_out_what_it_computes_on(
    tmp_path: Path,
    torch: MagicMock,
    said: Literal["CPU", "GPU"] | None,
    has_gpus: bool,
    backend: str,
    found: str,
) -> None:
    torch.cuda.is_available.return_value = has_gpus
    spec = _spec(tmp_path, said)
    with process_group.opened(spec):
        (call,) = torch.distributed.init_process_group.call_args_list
    assert call.args == (backend,)
    assert call.kwargs.get("device_id") == ("cuda:2" if found == "GPU" else None)
    assert torch.cuda.set_device.call_args_list == ([((2,),)] if found == "GPU" else [])
    assert process_group.device_type(spec.job) == found


def test_without_torch_the_devices_of_the_host_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    for count, found in (1, "GPU"), (0, "CPU"):
        monkeypatch.setattr(around, "gpu_count", lambda count=count: count)
        assert process_group.device_type(_spec(tmp_path).job) == found
        assert "torch" not in sys.modules


def test_a_job_for_gpus_that_finds_none_says_so(
    tmp_path: Path, torch: MagicMock, caplog: pytest.LogCaptureFixture
) -> None:
    torch.cuda.is_available.return_value = False
    with process_group.opened(_spec(tmp_path, "GPU")):
        pass
    assert "trainer-0 on here computes on the CPU" in caplog.text


def test_threads_for_handlers_use_the_device_of_their_rank(
    tmp_path: Path, torch: MagicMock
) -> None:
    process_group.use_device(_spec(tmp_path, kind="simple"))  # which has no ranks of a host
    torch.cuda.set_device.assert_not_called()
    torch.cuda.device_count.return_value = 1  # each rank sees its own only
    process_group.use_device(_spec(tmp_path))
    torch.cuda.set_device.assert_called_once_with(0)


def test_the_node_check_passes_whatever_precision_the_entrys_module_has_set(tmp_path: Path) -> None:
    import torch  # the real one

    spec = replace(_spec(tmp_path, "CPU"), node_check=True, init_process_group=False)
    torch.set_default_dtype(torch.bfloat16)
    torch.set_float32_matmul_precision("medium")
    try:
        with process_group.opened(spec):
            pass
    finally:
        torch.set_default_dtype(torch.float32)
        torch.set_float32_matmul_precision("highest")
