"""Tell from the kernel's CPU clocks whether threads compute, or only wait.

An update must not write under a thread that computes. But it cannot await every thread, since one
may be waiting for the update itself. So it treats a thread in one of three ways:

- A thread that is busy for a fifth of its time computes, and is awaited without a limit.
- A thread whose clock stands still is blocked, as at a lock. It is awaited for a few seconds.
- Any other thread wakes up only briefly. It may poll for the update, or take small steps with the
  model. No clock shows the difference, so it is awaited much longer, but not for ever.
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from collections.abc import Collection
from typing import NamedTuple

import torch

from runtime.base import gpu
from runtime.processes import proctable

_BUSY_SHARE = 0.2
"""A loop that only calls `time.sleep(0)` is busy for about a tenth of its time."""
_BUSY_SHARE_OF_ALL = 0.5
"""Many threads that take turns at the GIL each get little time, so their sum counts too."""
_SAMPLE_INTERVAL_S = 0.05
_SHORT_PATIENCE_S = 0.25
_TORCH_POOL_NAMES = ("PTThreadPool", "pt_thread_pool")
"""The kernel's names for torch's inter-op threads, which compute while their caller sleeps.

The intra-op threads need no watching, since their caller does a part of the work itself.
"""


class Patience(NamedTuple):
    """The seconds for which a thread is awaited if it is blocked, and if it may be polling."""

    blocked_s: float
    polling_s: float

    def limit_polling(self, seconds: float) -> Patience:
        """Give a polling thread at most `seconds`, but no less than a blocked one."""
        return self._replace(polling_s=max(self.blocked_s, min(self.polling_s, seconds)))


class ClockSample(NamedTuple):
    """What the kernel says about a thread at the time `at`."""

    at: float
    cpu_s: float
    queued_s: float = 0.0
    """The time for which the thread has waited for a free core."""
    is_asleep: bool = True


class ClockHistory:
    """The recent samples of one clock."""

    def __init__(self, first: ClockSample) -> None:
        self._samples = deque([first])
        self._started_at = first.at
        self._moved_at = first.at

    def add(self, sample: ClockSample, keep_s: float) -> None:
        """Take in a sample, and forget those that are not needed for the last `keep_s`."""
        if sample.cpu_s != self._samples[-1].cpu_s or not sample.is_asleep:
            self._moved_at = sample.at
        self._samples.append(sample)
        while len(self._samples) > 2 and self._samples[1].at <= sample.at - keep_s:
            self._samples.popleft()

    def is_blocked(self, patience: Patience) -> bool:
        return self._samples[-1].at - self._moved_at >= patience.blocked_s

    def is_polling(self, patience: Patience) -> bool:
        has_had_its_time = self._samples[-1].at - self._started_at >= patience.polling_s
        return has_had_its_time and self.measure_busy_share() < _BUSY_SHARE

    def measure_busy_share(self) -> float:
        """Return the highest share of CPU time between any kept sample and the latest one.

        The wait for a core is left out, so the result does not depend on the machine's load.
        """
        *earlier_samples, latest = self._samples
        shares = [0.0]
        for earlier in earlier_samples:
            used_s = latest.cpu_s - earlier.cpu_s
            if not used_s and not earlier.is_asleep and not latest.is_asleep:
                # The thread was not asleep at either sample, but got no CPU time. Count it as busy,
                # since the kernel records a wait for a core only when that wait is over.
                return 1.0
            available_s = (latest.at - earlier.at) - (latest.queued_s - earlier.queued_s)
            if used_s > 0:
                shares.append(used_s / max(available_s, used_s))
        return max(shares)


class ThreadClocks:
    """Follows the clocks of some threads during one wait. One thread at a time may use it.

    With `watches_process`, blocked threads count as polling while the rest of the process is busy,
    since they may have handed their work to another thread.
    """

    def __init__(self, *, watches_process: bool = False) -> None:
        self._histories: dict[int, ClockHistory] = {}
        """The keys are the kernel's ids of the threads."""
        self._names: dict[int, str] = {}
        self._process = ClockHistory(_read_process_clock()) if watches_process else None
        self._started_at = time.monotonic()
        self._sampled_at = self._started_at

    def are_waiting(self, threads: Collection[int], patience: Patience) -> bool:
        """Return whether `threads` have only waited for as long as `patience` says.

        Each is given by its `threading.get_ident()`. Ask regularly, since this takes the samples.
        """
        # Let a whole sampling interval pass, since a share of CPU time means nothing over less.
        time.sleep(max(self._sampled_at + _SAMPLE_INTERVAL_S - time.monotonic(), 0))
        self._take_samples(threads, patience.blocked_s)
        needed_s = patience.polling_s if self._is_process_busy() else patience.blocked_s
        if self._sampled_at - self._started_at < needed_s:
            return False
        moving = self._list_moving(patience)
        total_share = sum(history.measure_busy_share() for history in moving)
        are_polling = all(history.is_polling(patience) for history in moving)
        return are_polling and total_share < _BUSY_SHARE_OF_ALL

    def are_idle(self, threads: Collection[int], patience: Patience) -> bool:
        """Do what `are_waiting` does, and also make sure that they do not wait for the GPU.

        CUDA usually spins while it waits, which the clock shows. But a program can make it sleep.
        """
        if not self.are_waiting(threads, patience):
            return False
        if not gpu.is_cuda_started():
            return True
        is_gpu_busy = not torch.cuda.default_stream().query()
        pollers = [] if is_gpu_busy else self._list_moving(patience)
        torch.cuda.synchronize()
        # Give a thread that was waiting for the GPU time to wake up.
        time.sleep(_SAMPLE_INTERVAL_S)
        self._take_samples(threads, patience.blocked_s)
        if all(history in pollers for history in self._list_moving(patience)):
            return True
        self._histories.clear()
        return False

    @property
    def is_sample_due(self) -> bool:
        """Return whether a question would be answered without a delay."""
        return time.monotonic() >= self._sampled_at + _SAMPLE_INTERVAL_S

    def shorten(self, patience: Patience) -> Patience:
        """Return the patience for the next time that threads wait in the way that these do.

        A program that waits for one update waits for each, and must not lose seconds every time.
        """
        short_s = min(patience.blocked_s, _SHORT_PATIENCE_S)
        were_polling = self._list_moving(patience) or self._is_process_busy()
        return Patience(short_s, short_s if were_polling else patience.polling_s)

    def _list_moving(self, patience: Patience) -> list[ClockHistory]:
        return [each for each in self._histories.values() if not each.is_blocked(patience)]

    def _is_process_busy(self) -> bool:
        return self._process is not None and self._process.measure_busy_share() >= _BUSY_SHARE

    def _take_samples(self, threads: Collection[int], keep_s: float) -> None:
        histories = {}
        for native_id in [*_list_native_ids(threads), *self._list_torch_pool()]:
            sample = _read_thread_clock(native_id)
            if sample is not None:
                histories[native_id] = self._histories.get(native_id) or ClockHistory(sample)
                histories[native_id].add(sample, keep_s)
        self._histories = histories
        if self._process is not None:
            self._process.add(_read_process_clock(), keep_s)
        self._sampled_at = time.monotonic()

    def _list_torch_pool(self) -> list[int]:
        pid = os.getpid()
        for native_id in proctable.list_thread_ids(pid) - self._names.keys():
            info = proctable.read_process(pid, native_id)
            self._names[native_id] = "" if info is None else info.name
        return [native_id for native_id, name in self._names.items() if name in _TORCH_POOL_NAMES]


def _list_native_ids(threads: Collection[int]) -> list[int]:
    native_ids = {each.ident: each.native_id for each in threading.enumerate()}
    # Use the pid as the main thread's id. After a fork, Python may still report the id that the
    # thread had in the parent.
    native_ids[threading.main_thread().ident] = os.getpid()
    return list(filter(None, map(native_ids.get, threads)))


def _read_process_clock() -> ClockSample:
    """Return the CPU time of all threads but the calling one."""
    return ClockSample(time.monotonic(), time.process_time() - time.thread_time())


def _read_thread_clock(native_id: int) -> ClockSample | None:
    """Return a sample of a thread of this process, or None if it has ended."""
    # Compute the id of the thread's CPU clock as Linux defines it. `pthread_getcpuclockid` gives
    # the same id, but can crash for a thread that has ended.
    clock_id = (~native_id << 3) | 6
    try:
        cpu_s = time.clock_gettime(clock_id)
    except OSError:
        return None
    info = proctable.read_process(os.getpid(), native_id)
    is_asleep = info is None or info.state == "S"
    queued_s = proctable.read_run_queue_time(os.getpid(), native_id)
    return ClockSample(time.monotonic(), cpu_s, queued_s, is_asleep)
