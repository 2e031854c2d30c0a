"""Run the benchmark's baseline that needs CUDA IPC, which the stand-in lacks."""

from bench import timing, weights
from tests.support.mock_cuda import mock_cuda_env


def test_weights_arrive_by_cuda_ipc(monkeypatch):
    for name, value in (mock_cuda_env(1) | {"BENCH_SCALE": "0.01"}).items():
        monkeypatch.setenv(name, value)
    assert weights.run_on_shared_gpu("ipc")[timing.LATER_SYNC] > 0
