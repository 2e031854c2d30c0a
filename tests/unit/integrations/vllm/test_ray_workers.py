"""Mark a Ray worker's idle time. `check_recipes.py` in the rehearsal does it with the real vLLM."""

import sys
from functools import partial
from types import SimpleNamespace

from runtime.calls import context
from runtime.integrations.vllm import plugin, ray_workers
from runtime.worker import identity
from runtime.worker.watcher.phases import OpenPhases, PhaseBlock


def test_a_worker_is_in_a_phase_only_while_it_waits_for_a_request(monkeypatch):
    phases = OpenPhases()

    class RayWorkerProc:
        rpc_broadcast_mq = SimpleNamespace(dequeue=lambda indefinite: phases.find_innermost_name())

        def worker_busy_loop(self):
            return self.rpc_broadcast_mq.dequeue(indefinite=True), phases.find_innermost_name()

    executor = SimpleNamespace(RayWorkerProc=RayWorkerProc)
    monkeypatch.setitem(sys.modules, "vllm.v1.executor.ray_executor_v2", executor)
    monkeypatch.setitem(sys.modules, "vllm.distributed.weight_transfer", None)
    monkeypatch.setenv("RUNTIME_ACTOR", "RayWorkerProc-0")
    monkeypatch.setattr(context, "get_installed", object)
    worker = SimpleNamespace(phase=partial(PhaseBlock, phases))
    monkeypatch.setattr(identity, "current_worker", lambda: worker)
    ray_workers.mark_idle_time.cache_clear()

    plugin.register()
    assert RayWorkerProc().worker_busy_loop() == ("idle in vLLM", "")
