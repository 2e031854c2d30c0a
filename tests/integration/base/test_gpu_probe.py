"""A GPU that NVML counts is tried in a child process, so that this one can still fork."""

import ctypes
import os
from types import SimpleNamespace

import pytest
import torch

from runtime.job import JobSpec
from runtime.worker.rank_setup import find_device_type


@pytest.mark.parametrize(
    ("works_in_child", "works_here", "found"),
    [(True, True, "GPU"), (False, False, "CPU"), (False, True, "GPU")],
    ids=["healthy", "too old", "initialized by another library"],
)
def test_a_gpu_counts_if_its_driver_works(monkeypatch, works_in_child, works_here, found):
    own_pid = os.getpid()
    questions_here = []

    def is_available():
        questions_here.append("is_available")
        return works_here if os.getpid() == own_pid else works_in_child

    monkeypatch.setattr(torch.version, "cuda", "999.0")  # No installed driver is that new.
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "is_available", is_available)
    assert find_device_type(JobSpec("demo", {})) == found
    assert bool(questions_here) != works_in_child


@pytest.mark.parametrize(("driver", "found"), [(12020, "GPU"), (13000, "GPU"), (11080, "CPU")])
def test_only_a_driver_of_an_older_major_version_is_tried(monkeypatch, driver, found):
    def write_version(pointer):
        pointer.contents.value = driver

    library = SimpleNamespace(cuDriverGetVersion=write_version)
    monkeypatch.setattr(ctypes, "CDLL", lambda name: library)
    monkeypatch.setattr(torch.version, "cuda", "12.8")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert find_device_type(JobSpec("demo", {})) == found
