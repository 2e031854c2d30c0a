"""Run the stages of a function or class entry on the main thread, all with one event loop.

A *stage* is the entry's function, or the `setup`, `run` or `teardown` of its class. Each may be
sync or async. The loop is the *user loop* of `calls/loops/user_loop.py`, which is imported late
because a script may never need asyncio.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from runtime.base import gpu
from runtime.errors import MisuseError

if TYPE_CHECKING:
    from runtime.calls.loops.user_loop import UserLoop


class StageRunner:
    """Runs the stages of a worker's function or class, such as `setup`, `run` and `teardown`,
    whether sync or async. Call `prepare` first.
    """

    def __init__(self) -> None:
        self._loop: UserLoop | None = None

    def prepare(self) -> None:
        """Set the event loop for user code as the main thread's loop, since the entry's module may
        ask for a loop when it is imported.
        """
        from runtime.calls.loops import user_loop

        self._loop = user_loop.adopt_main_thread()

    def construct(self, cls: Callable[[], Any]) -> Any:
        """Create the instance of a class entry."""
        from runtime.calls.loops import user_loop

        user_loop.restore_on_main_thread()
        return cls()

    def run(self, stage: Callable[..., Any], *args: Any) -> Any:
        """Run a sync or async stage to its end, and return its result."""
        assert self._loop is not None
        result = stage(*args)
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise MisuseError(
                f"{result.__name__}() is a generator that nobody reads: put its items into a "
                "DataQueue, or yield them from an @rpc method"
            )
        if inspect.iscoroutine(result):
            return self._loop.run_stage(result)
        return result

    def run_main_stage(self, stage: Callable[..., Any], *args: Any) -> Any:
        """Run the entry's function, or the `run` method of its class."""
        from runtime.calls.loops import user_loop

        with user_loop.refuse_tasks():
            return self.run(stage, *args)

    def adopt_gpu_and_start_tasks(self) -> None:
        """Move the loop to the GPU that the main thread has chosen, and then `start_tasks`."""
        assert self._loop is not None
        gpu.adopt_main_threads_choice()
        self._loop.follow_gpu()
        self.start_tasks()

    def start_tasks(self) -> None:
        """Start the tasks that sync code on the main thread has created."""
        from runtime.calls.loops.user_loop import restore_on_main_thread

        if self._loop is not None:
            # Make our loop the current one again. The sync code that has just run may have unset it
            # by calling `asyncio.run`, and the next sync code needs it.
            restore_on_main_thread()
            self._loop.start_tasks()

    def close(self) -> None:
        """Cancel the tasks that the stages have left, and wait for them."""
        if self._loop is not None:
            self._loop.end_program()
