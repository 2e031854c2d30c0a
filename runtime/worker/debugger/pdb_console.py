"""Give a worker's pdb a console that `peer-runtime debug` reaches through the agents.

From the worker's first stop on, a thread answers at a unix socket in the job's private folder.
`status/debug_protocol.py` declares the messages.

The stopped thread takes no lock while it runs a command, since an interrupt may hit it anywhere.
"""

from __future__ import annotations

import ctypes
import queue
import secrets
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TextIO

from msgspec import DecodeError, msgpack

from runtime.status.debug_protocol import ConsoleQuery, ConsoleState, ConsoleView
from runtime.worker.watcher.hidden_threads import HiddenThread

_POLL_INTERVAL_S = 0.05
_STEP_RESERVATION_S = 2.0
"""How long other stopped threads leave the console to a thread that steps to its next line."""
_SOCKET_TIMEOUT_S = 5.0
_MAX_OUTPUT_LENGTH = 200_000
"""How many characters of a turn's output are kept."""


class StopRequested(BaseException):
    """Raised in pdb when the worker is asked to stop, so that the program goes on to its end."""


class PdbConsole:
    """The input and output of pdb. One thread at a time holds the console."""

    def __init__(self, path: str, is_stop_requested: Callable[[], bool]) -> None:
        self.state: ConsoleState = "running"
        self.place = ""
        self._path = path
        self._is_stop_requested = is_stop_requested
        self._server: HiddenThread | None = None
        self._holder_lock = threading.Lock()
        self._holder = 0
        """The thread that holds the console, or that has held it last."""
        self._reserved_until = 0.0
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._written: deque[str] = deque(maxlen=_MAX_OUTPUT_LENGTH)
        self._is_line_open = False
        self._is_interrupted = False
        """Whether the user has interrupted the command of this turn."""

        # Only the server's thread uses the remaining attributes.
        self._turn = secrets.token_hex(8)
        self._command = ""
        self._output = ""
        self._dropped_length = 0

    # -- for the stopped thread -------------------------------------------------------------------

    def is_held_here(self) -> bool:
        """Return whether the calling thread holds the console."""
        return self.state in ("waiting", "busy") and self._holder == threading.get_ident()

    def acquire(self) -> None:
        """Wait until the calling thread holds the console. This may raise `StopRequested`."""
        thread = threading.get_ident()
        while True:
            if self._is_stop_requested():
                raise StopRequested
            may_take = self._holder == thread or time.monotonic() >= self._reserved_until
            if may_take and self._holder_lock.acquire(blocking=False):
                break
            time.sleep(_POLL_INTERVAL_S)

        if self.state == "stepping" and self._holder != thread:
            self.write("While that step goes on, another thread has stopped:\n")
        self._holder = thread
        self.state = "busy"
        try:
            self._server = self._server or self._start_server()
        except BaseException:
            self.release(is_stepping=False)
            raise

    def _start_server(self) -> HiddenThread:
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(self._path)
        listener.listen()
        return HiddenThread(partial(self._serve, listener))

    def release(self, *, is_stepping: bool) -> None:
        """Let go of the console, since the program goes on."""
        self.state = "stepping" if is_stepping else "running"
        self._reserved_until = time.monotonic() + _STEP_RESERVATION_S if is_stepping else 0.0
        self._holder_lock.release()

    def end_step(self) -> None:
        """Record that the calling thread's step will reach no further line."""
        if self.state == "stepping" and self._holder == threading.get_ident():
            self.state = "running"
            self._reserved_until = 0.0

    def write(self, text: str) -> None:
        """Add `text` to the output."""
        if text:
            # Escape lone surrogates, which could not be encoded for sending.
            self._written.append(text.encode(errors="backslashreplace").decode())
            self._is_line_open = not text.endswith("\n")

    def end_line(self) -> None:
        """End an unfinished line of output, which would be taken for a part of the prompt."""
        if self._is_line_open:
            self.write("\n")

    def isatty(self) -> bool:
        """Return False, since the console also stands in for `sys.stdin`."""
        return False

    def readline(self) -> str:
        """Wait for the user's next line, as `sys.stdin` does. This may raise `StopRequested`."""
        self._is_line_open = False
        self.state = "waiting"
        try:
            while not self._is_stop_requested():
                with suppress(queue.Empty):
                    return self._lines.get(timeout=_POLL_INTERVAL_S)
        except KeyboardInterrupt:
            if self._is_interrupted:
                raise  # The user's interrupt was meant for a command that has just ended.
            # This is a real Ctrl-C, which torchrun passes on to its ranks. Exit, since pdb would
            # catch a `KeyboardInterrupt` and prompt again.
            raise SystemExit(128 + signal.SIGINT) from None
        raise StopRequested

    # -- on the server's thread -------------------------------------------------------------------

    def _serve(self, listener: socket.socket) -> None:
        while True:
            connection, _ = listener.accept()
            with connection, suppress(OSError, DecodeError):  # The agent may have given up.
                connection.settimeout(_SOCKET_TIMEOUT_S)
                with connection.makefile("rb") as reader:
                    query = msgpack.decode(reader.read(), type=ConsoleQuery)
                connection.sendall(msgpack.encode(self.answer(query)), socket.MSG_NOSIGNAL)
                # Shut the socket down explicitly. If a child has been forked meanwhile, it has a
                # copy of the descriptor, and closing ours would not end the stream.
                connection.shutdown(socket.SHUT_WR)

    def answer(self, query: ConsoleQuery) -> ConsoleView:
        """Carry out `query`, and return what the console then shows."""
        self._apply(query)
        return self._build_view(query)

    def _apply(self, query: ConsoleQuery) -> None:
        """Take the line or the interrupt of `query`, unless its turn is over."""
        if query.turn != self._turn:
            return
        if query.interrupts and self.state == "busy":
            self._is_interrupted = True
            # The thread raises the error when it next runs Python code.
            thread = ctypes.c_ulong(self._holder)
            ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, ctypes.py_object(KeyboardInterrupt))
        elif query.line is not None and self.state == "waiting":
            self._collect_output()
            prompt = self._output.rpartition("\n")[2]
            self._turn = query.next_turn
            self._is_interrupted = False
            self._command = prompt + query.line
            self._output = ""
            self._dropped_length = 0
            self.state = "busy"
            self._lines.put(query.line)

    def _collect_output(self) -> None:
        pieces = [self._written.popleft() for _ in range(len(self._written))]
        output = self._output + "".join(pieces)
        self._output = output[-_MAX_OUTPUT_LENGTH:]
        self._dropped_length += len(output) - len(self._output)

    def _build_view(self, query: ConsoleQuery) -> ConsoleView:
        # Read the state before the output, so that the output includes the prompt whenever the
        # state is "waiting".
        state = self.state
        self._collect_output()
        seen_length = query.offset if query.turn == self._turn else 0
        start = seen_length - self._dropped_length
        end = self._output.rfind("\n") + 1
        output = self._output[max(start, 0) : end]
        if start < 0:
            output = f"({-start} characters are left out)\n{output}"
        return ConsoleView(
            state=state,
            turn=self._turn,
            command=self._command,
            output=output,
            offset=self._dropped_length + end,
            prompt=self._output[end:] if state == "waiting" else "",
            place=self.place,
        )


class ConsoleStream:
    """Stands in for `stream`, and diverts to the console what the thread that holds it prints."""

    def __init__(self, console: PdbConsole, stream: TextIO) -> None:
        self._console = console
        self._stream = stream

    def write(self, text: str) -> int:
        """Write `text` to the console or to the stream."""
        if not self._console.is_held_here():
            return self._stream.write(text)
        self._console.write(text)
        return len(text)

    def isatty(self) -> bool:
        """Return False, so that `help()` starts no pager."""
        return False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)
