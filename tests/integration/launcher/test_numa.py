"""`--numa-binding`, with torch's own choice of cores for a made-up GPU."""

import importlib.util
import os

from runtime.processes import numa

WITH_GPU = """
import torch

torch.cuda.is_available = lambda: True
torch.cuda.device_count = lambda: 2
try:
    from torch.numa import binding
except ImportError:
    pass
else:
    binding._get_numa_node_index_for_gpu_index = lambda gpu_index: 10 * gpu_index
    binding._get_numa_node_index_for_device_index = lambda device_index: 10 * device_index
    binding._get_allowed_logical_cpu_indices_for_numa_node = lambda numa_node_index: {
        numa_node_index + 1
    }
"""


def test_a_worker_gets_the_cores_that_torch_chooses_for_its_gpu(monkeypatch, capfd):
    bound = []
    monkeypatch.setattr(os, "sched_setaffinity", lambda _, cores: bound.extend(cores))
    monkeypatch.setattr(numa, "_CHOOSE_CORES", WITH_GPU + numa._CHOOSE_CORES)
    monkeypatch.setenv("LOCAL_RANK", "1")
    numa.bind_to_gpu("node")
    if importlib.util.find_spec("torch.numa"):
        assert bound == [11]
    else:
        assert not bound
        assert not capfd.readouterr().err  # Only the first worker of a host says why.


def test_only_the_first_worker_of_a_host_says_that_binding_is_impossible(monkeypatch, capfd):
    without_torch = "import sys; sys.modules['torch'] = None"
    monkeypatch.setattr(numa, "_CHOOSE_CORES", without_torch + numa._CHOOSE_CORES)
    for local_rank in "012":
        monkeypatch.setenv("LOCAL_RANK", local_rank)
        numa.bind_to_gpu("node")
    assert capfd.readouterr().err.count("this torch lacks the code") == 1
