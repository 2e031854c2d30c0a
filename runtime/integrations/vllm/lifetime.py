"""Tie an engine to the worker that holds it: each ends when the other does."""

from __future__ import annotations

import atexit
import os
from typing import Any
from weakref import WeakMethod, WeakSet

from runtime.base.threads import start_daemon
from runtime.worker.identity import current_worker

_watched_managers = WeakSet[Any]()


def tie_to_worker(engine: Any) -> None:
    """Restart this worker if the processes of an `LLM` or `AsyncLLM` die, and end them at exit."""
    client: Any = getattr(getattr(engine, "llm_engine", engine), "engine_core", None)
    # A server has no such manager here, and neither has an engine that runs in this process.
    manager = getattr(getattr(client, "resources", None), "engine_manager", None)
    if manager is None or manager in _watched_managers:
        return
    _watched_managers.add(manager)
    # An `LLM` has no such method itself. The reference is weak, so that `del llm` frees the GPU.
    atexit.register(_shut_down, WeakMethod(getattr(engine, "shutdown", client.shutdown)))
    if "RUNTIME_ACTOR" in os.environ:  # Only an agent would start this process again.
        start_daemon("runtime-vllm-watch", _exit_if_engine_dies, manager)


def _shut_down(reference: WeakMethod[Any]) -> None:
    shutdown = reference()
    if shutdown is not None:
        shutdown()


def _exit_if_engine_dies(manager: Any) -> None:
    """End the worker, which would otherwise live on and fail every call."""
    manager.manager_stopped.wait()
    # The name is None after a shutdown that the program has asked for.
    if manager.failed_proc_name is not None and current_worker().stop_deadline is None:
        current_worker().exit_as_broken(f"vLLM's process {manager.failed_proc_name} has died")
