"""The guard's wrappers of a vLLM worker. `test_vllm_plugin.py` updates a whole worker."""

import pytest

from runtime.errors import RuntimeFault
from runtime.integrations.vllm.worker_link import WorkerGuard
from tests.support.vllm_standin import Worker


class LaterWorker(Worker):
    """Has parameters and results that vLLM's worker does not have yet."""

    def sleep(self, level, mode, *, is_quick):
        return level, mode, is_quick

    def wake_up(self, tags, mode, *, is_quick):
        return tags, mode, is_quick


def test_sleeping_and_waking_pass_all_arguments_and_results_on():
    worker = LaterWorker(rank=0, size=1)
    guard = WorkerGuard(worker, worker.weight_transfer_engine.weights)

    assert worker.sleep(level=2, mode="keep", is_quick=True) == (2, "keep", True)
    assert guard.is_asleep
    assert worker.wake_up(["weights"], "keep", is_quick=False) == (["weights"], "keep", False)
    assert not guard.is_asleep
    with pytest.raises(RuntimeFault, match="has discarded them"):
        worker.execute_model(None)
