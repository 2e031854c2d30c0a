"""Tie an engine to the worker that holds it: each ends when the other does."""

from __future__ import annotations

import atexit
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet, ref

from runtime.base.concurrency.threads import start_daemon
from runtime.worker.identity import current_worker

_watched_managers = WeakSet[Any]()


def tie_to_worker(engine: Any) -> None:
    """Restart this worker if the processes of an `LLM` or `AsyncLLM` die, and end them at exit."""
    client: Any = getattr(getattr(engine, "llm_engine", engine), "engine_core", None)
    # `manager` is None for a server's URL, and for an engine that runs in this process.
    manager = getattr(getattr(client, "resources", None), "engine_manager", None)
    if manager is None or manager in _watched_managers:
        return
    _watched_managers.add(manager)
    # Shut an `LLM` down through its client, since it has no `shutdown` method itself. Use a weak
    # reference, so that `del llm` still frees the GPU. This is an exit handler and no step of
    # `ending.py`, since it must run before vLLM's own, and a worker takes the steps after those.
    atexit.register(_shut_down, ref(engine if hasattr(engine, "shutdown") else client))
    start_daemon("runtime-vllm-watch", _watch_engine, manager)


@contextmanager
def exit_if_engine_is_dead() -> Iterator[None]:
    """Restart this worker if a request in the block finds its engine dead.

    An engine that has got SIGTERM ends as if it had been shut down, so only a request can tell.
    """
    try:
        yield
    except Exception as error:
        if type(error).__name__ == "EngineDeadError":
            _exit_as_broken("vLLM's engine has ended")
        raise


def _shut_down(reference: ref[Any]) -> None:
    engine = reference()
    if engine is None:
        return
    # Cancel the output task of an `AsyncLLM` first. It runs on another thread, and would log the
    # shutdown as a crash.
    task = getattr(engine, "output_handler", None)
    if task is not None and not task.get_loop().is_closed():
        task.get_loop().call_soon_threadsafe(task.cancel)
    engine.shutdown()


def _watch_engine(manager: Any) -> None:
    manager.manager_stopped.wait()
    if manager.failed_proc_name is not None:
        _exit_as_broken(f"vLLM's process {manager.failed_proc_name} has died")


def _exit_as_broken(reason: str) -> None:
    """End a worker that would live on and fail every call, if an agent would start it again."""
    if "RUNTIME_ACTOR" in os.environ and current_worker().stop_deadline is None:
        current_worker().exit_as_broken(reason)
