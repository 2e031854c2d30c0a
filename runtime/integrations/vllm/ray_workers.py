"""Keep hang reports from naming the idle workers of vLLM's Ray executor.

Such a worker spends its life in one call, which takes requests from a queue of vLLM's own. Only its
wait for the next request becomes a phase, so a worker that is stuck in a request is still reported.
"""

from __future__ import annotations

from functools import cache, wraps
from typing import Any

from runtime.base.private_names import Feature
from runtime.calls import context

_IDLE_TIMEOUT_S = 365 * 24 * 3600.0
"""A phase without any timeout would still be reported when it lasts long."""

_MARKING = Feature(
    "telling idle workers from hung ones",
    "vllm",
    "its idle Ray workers are reported as stalled, unless you pass --hang-timeout 0",
)


@cache
def mark_idle_time() -> None:
    """Wrap the loop of `RayWorkerProc`, if this process is a worker of ours."""
    if context.get_installed() is None:
        return
    if not _MARKING.finds("vllm.v1.executor.ray_executor_v2", "RayWorkerProc.worker_busy_loop"):
        return
    from vllm.v1.executor.ray_executor_v2 import RayWorkerProc

    run_loop = RayWorkerProc.worker_busy_loop

    @wraps(run_loop)
    def run_marked_loop(worker: Any, *args: Any, **kwargs: Any) -> Any:
        if _MARKING.finds(worker, "rpc_broadcast_mq.dequeue"):
            _wait_in_phase(worker.rpc_broadcast_mq)
        return run_loop(worker, *args, **kwargs)

    RayWorkerProc.worker_busy_loop = run_marked_loop


def _wait_in_phase(requests: Any) -> None:
    from runtime.worker.identity import current_worker

    idle = current_worker().phase("idle in vLLM", timeout=_IDLE_TIMEOUT_S)
    dequeue = requests.dequeue

    def dequeue_in_phase(*args: Any, **kwargs: Any) -> Any:
        with idle:
            return dequeue(*args, **kwargs)

    requests.dequeue = dequeue_in_phase
