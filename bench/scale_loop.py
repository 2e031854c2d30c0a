"""Run an agent and its made-up peers on one event loop, whose clock is the agent's CPU time.

The clock stands while the made-up peers run, and jumps ahead when everybody waits. So the agent's
timeouts fire as they would on a core of its own, however busy this machine is.

Code belongs to the agent if it runs in the loop's `agent_context`, or in a task or callback that
was started from there. All other threads count as the agent's too.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import selectors
import threading
import time
from collections.abc import Callable
from typing import Any

from runtime.base.concurrency import threads

_THREAD_POLL_S = 0.002

_is_agent = contextvars.ContextVar("is_agent", default=False)


class CpuClock:
    """Counts the CPU time of this process, except that of the made-up peers."""

    def __init__(self) -> None:
        self.idle_s = 0.0
        """The time that the clock has jumped over."""
        self._uncounted_s = 0.0
        self._cpu_s = 0.0
        self._is_stopped = False

    def read_cpu_s(self) -> float:
        if not self._is_stopped:
            self._cpu_s = max(self._cpu_s, time.process_time() - self._uncounted_s)
        return self._cpu_s

    def read(self) -> float:
        return self.read_cpu_s() + self.idle_s

    def run_uncounted(self, function: Callable[..., object], *args: Any) -> None:
        """Call a function of the made-up peers, while the clock stands."""
        self.read_cpu_s()
        self._is_stopped = True
        # Leave every collection of garbage to the agent's time. One that fell into uncounted time
        # would hide a pause that the agent really has.
        gc.disable()
        began_at = time.thread_time()
        try:
            function(*args)
        finally:
            self._uncounted_s += time.thread_time() - began_at
            self._is_stopped = False
            gc.enable()


class _JumpingSelector(selectors.DefaultSelector):
    """Advances the clock instead of sleeping, and measures the passes of the loop."""

    def __init__(self, clock: CpuClock) -> None:
        super().__init__()
        self.longest_pass_s = 0.0
        self._clock = clock
        self._pass_began_at = clock.read_cpu_s()

    def select(self, timeout: float | None = None) -> Any:
        pass_s = self._clock.read_cpu_s() - self._pass_began_at
        self.longest_pass_s = max(self.longest_pass_s, pass_s)
        events = self._wait_for_events(timeout)
        self._pass_began_at = self._clock.read_cpu_s()
        return events

    def _wait_for_events(self, timeout: float | None) -> Any:
        # Count the threads before polling. One that has ended by then has already woken the loop.
        has_busy_threads = threading.active_count() > 1
        events = super().select(0)
        if events or timeout == 0:
            return events
        if has_busy_threads:
            return super().select(_THREAD_POLL_S)
        assert timeout is not None, "everybody waits for ever"
        self._clock.idle_s += timeout
        return []


class CpuTimeLoop(asyncio.SelectorEventLoop):
    """An event loop that runs on a `CpuClock`."""

    def __init__(self) -> None:
        self.clock = CpuClock()
        self.agent_context = contextvars.Context()
        self.agent_context.run(_is_agent.set, True)
        self.peer_context = contextvars.Context()
        self._jumping_selector = _JumpingSelector(self.clock)
        super().__init__(self._jumping_selector)

    def take_longest_pass(self) -> float:
        """Return the longest time for which the loop was blocked since the last call."""
        longest_s = self._jumping_selector.longest_pass_s
        self._jumping_selector.longest_pass_s = 0.0
        return longest_s

    def time(self) -> float:
        return self.clock.read()

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:
        if _belongs_to_agent(context):
            return super().call_soon(callback, *args, context=context)
        return super().call_soon(self.clock.run_uncounted, callback, *args, context=context)

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        if _belongs_to_agent(context):
            return super().call_at(when, callback, *args, context=context)
        return super().call_at(when, self.clock.run_uncounted, callback, *args, context=context)

    def run_in_executor(self, executor: Any, function: Any, *args: Any) -> Any:
        """Run a function on a thread that ends with it, so that every living thread is busy."""
        return asyncio.wrap_future(threads.run_on_thread("executor", function, *args), loop=self)


def _belongs_to_agent(context: contextvars.Context | None) -> bool:
    return _is_agent.get() if context is None else context.get(_is_agent, False)
