"""SIGTERM in a worker: a request to stop for a program that looks for one, else the program's end."""

from __future__ import annotations

import os
import signal
import threading
import time
from _thread import start_new_thread
from collections.abc import Callable
from contextlib import suppress
from traceback import walk_stack
from types import FrameType

from runtime.processes import spawn
from runtime.worker import entrypoint

_STOPPED = 128 + signal.SIGTERM
_NUDGE_S, _STUCK_S = 0.05, 0.3
_AGENTS_WORD_S = 1.0
"""How long a worker that serves waits to learn whether a SIGTERM was meant for the whole job."""


class _CtrlC(SystemExit, KeyboardInterrupt):
    """Scripts that save on `KeyboardInterrupt` catch it. Uncaught, it ends the program without a traceback."""


class StopRequest:
    """SIGTERM, as the program sees it.

    Nobody looks at `should_stop`: the main thread gets `SystemExit(143)`, which after Ctrl-C is a
    `KeyboardInterrupt` as well; if it is stuck in code that does not return to the interpreter, a helper
    thread ends the process instead. Somebody does look: they decide, until the agent's patience ends.

    A scheduler signals all processes of a job at once. A worker that `serves` others then stays
    until its agent asks it to stop, which is after the drivers have returned.
    """

    def __init__(self, grace_s: float, deadline_link: str = "") -> None:
        self._grace_s, self._link = grace_s, deadline_link
        self._seen = self._nudged = False
        self.event = threading.Event()
        self.is_requested = False
        self._deadline: float | None = None
        self.watched = False
        self.serves = False
        self._consulting = threading.Lock()
        self._instead: Callable[[], None] | None = None

    @property
    def deadline(self) -> float | None:
        """When the process is killed, as its agent has written down; else a guess."""
        return self._deadline and (self._agents_note()[0] or self._deadline)

    def _agents_note(self) -> tuple[float, int]:
        """The deadline, and the exit code of the job that is being stopped. Zeros if the agent did not send the signal."""
        try:
            deadline, code = os.readlink(self._link).split()
        except OSError:
            return 0.0, 0
        return float(deadline), int(code)

    @property
    def is_from_agent(self) -> bool:
        """Tell whether the agent has asked this worker to stop."""
        deadline, _ = self._agents_note()
        return deadline > 0

    def ends_job(self) -> bool:
        """Tell whether the whole job is being stopped, and not only this worker. It may wait."""
        # A scheduler's SIGTERM may reach this worker before its agent's.
        limit = time.monotonic() + _AGENTS_WORD_S
        while self._link and not self.is_from_agent and time.monotonic() < limit:
            time.sleep(0.01)
        _, code = self._agents_note()
        return code != 0

    def _by_ctrl_c(self) -> bool:
        return self._agents_note()[1] == 128 + signal.SIGINT

    def mark_watched(self) -> None:
        """The program looks for the request, so SIGUSR1 is one, too.

        Slurm signals every process of a job. There it stays ignored, as the program's children inherit that; the agent
        sends SIGTERM."""
        if (
            not self.watched
            and threading.current_thread() is threading.main_thread()
            and self._is_ours()
        ):
            before = signal.getsignal(signal.SIGUSR1)
            if before is signal.SIG_DFL or (
                before is signal.SIG_IGN and "SLURM_JOB_ID" not in os.environ
            ):
                signal.signal(signal.SIGUSR1, self._on_signal)
        self.watched = True

    def leave_to(self, instead: Callable[[], None]) -> None:
        """From now on `instead` is called, in the signal handler: the main thread serves calls, or is
        leaving already, and must not be interrupted."""
        self._instead = instead
        if self.is_requested:
            instead()

    def install(self) -> None:
        """Take over SIGTERM. On the main thread only."""
        wake, wakeup = os.pipe()
        os.set_blocking(wakeup, False)
        signal.signal(signal.SIGTERM, self._on_signal)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        # In a process that the program forks, its signals are its own business.
        os.register_at_fork(after_in_child=self.give_back)
        threading.Thread(
            target=self._watch, args=(wake,), name="runtime-signals", daemon=True
        ).start()

    def give_back(self) -> None:
        """SIGTERM ends the process again, as it does by default."""
        if self._is_ours():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.set_wakeup_fd(-1)

    def _is_ours(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._on_signal

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGTERM and self._may_be_too_early():
            start_new_thread(self._consult_agent, ())
            return
        first = not self._seen
        self._seen = True
        self._request()
        if self._instead is not None:
            self._instead()
        elif first and not self.watched:
            # pdb would catch a KeyboardInterrupt, and prompt again.
            in_pdb = any(f.f_globals.get("__name__") == "pdb" for f, _ in walk_stack(frame))
            raise (_CtrlC if self._by_ctrl_c() and not in_pdb else SystemExit)(_STOPPED)

    def _may_be_too_early(self) -> bool:
        return self.serves and not self.is_requested and not self.is_from_agent

    def _consult_agent(self) -> None:
        """Send the SIGTERM again, to be obeyed, unless the agent says that it will send its own."""
        if not self._consulting.acquire(blocking=False):
            return
        try:
            limit = time.monotonic() + _AGENTS_WORD_S
            while not os.path.lexists(self._link):
                if time.monotonic() >= limit:
                    self.serves = False
                    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
                    return
                time.sleep(0.01)
        finally:
            self._consulting.release()

    def _request(self) -> None:
        if self.is_requested:
            return
        self.is_requested = True
        self._deadline = time.monotonic() + self._grace_s
        # Not from here: a handler may have interrupted the main thread inside of this very lock.
        start_new_thread(self.event.set, ())

    def _watch(self, wake: int) -> None:
        while True:
            try:
                numbers = os.read(wake, 64)
            except OSError:  # the program closed all descriptors that it did not know
                return
            if not numbers:
                return
            if signal.SIGTERM in numbers and self._is_ours():
                if self._may_be_too_early():
                    self._consult_agent()  # The main thread may be in C code.
                else:
                    self._end_if_stuck()
            elif any(number in numbers for number in spawn.WARNING_SIGNALS):
                self._request()  # the program's own handler has it, in place of SIGTERM

    def _end_if_stuck(self) -> None:
        if self._seen or self._nudged or self._seen_within(_NUDGE_S):
            return
        # The signal may have gone to another thread, or come just before a system call. Then that call goes on waiting.
        self._nudged = True
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
        if self._seen_within(_STUCK_S - _NUDGE_S):
            return
        self._request()
        if self.watched or self._instead is not None:
            return
        if self._by_ctrl_c():
            # A script that saves on KeyboardInterrupt may be in the middle of a long backward pass.
            if self._seen_within(self._grace_s / 2):
                return
            with suppress(OSError):
                os.write(2, b"runtime: stuck in C code; leaving without a KeyboardInterrupt\n")
        entrypoint.end_now(_STOPPED)

    def _seen_within(self, seconds: float) -> bool:
        limit = time.monotonic() + seconds
        while not self._seen and time.monotonic() < limit:
            time.sleep(0.01)
        return self._seen
