"""Shows a traceback in one piece and only once, and a warning only a few times.

From a traceback's heading on, a worker's standard error is held back for a moment. If another
worker has shown the same frames, only the lines that tell something new are shown, and a message
names the workers. Other workers' output never waits, and the log files have everything.

Warnings of workers and messages of agents are never held back. Once the screen has enough that
differ only in their numbers, further ones are left out, and the same message names who sent them.

Once the restarts of a service are thinned out, so are its tracebacks and its crash dumps.

Only the launcher sees all hosts, so this is done here. For that, each frame of output names its
worker and the size of its prefix.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from runtime.base.text.phrases import fold_names
from runtime.job import parse_actor_name
from runtime.launcher.session import LaunchEvent
from runtime.processes.stdio.screen import remove_escape_sequences

_HOLD_S = 0.3
"""How long the lines of a traceback are collected. If it is not whole by then, that is repeated."""
_MAX_HOLD_S = 2.0
_MAX_HELD_LINES = 2000
_NOTICE_DELAY_S = 2.0
"""How long further copies are waited for, before their senders are named."""
_MAX_AGE_S = 60.0
"""A traceback is shown again if it has not occurred for so long, and a warning after so long."""
_MAX_SENDERS = 16384
"""A traceback is also shown again after so many workers have sent it."""
_MAX_REMEMBERED_TRACEBACKS = 64
_MAX_REMEMBERED_WARNINGS = 1024
_MAX_SIMILAR_LINES = 8
"""How many lines that differ only in their numbers are shown of a traceback or a warning."""
_MAX_OTHER_MESSAGE_LINES = 32
"""How many lines of other error messages are shown from the copies of a traceback."""
_MAX_NAME_RANGES = 8

_HEADING = re.compile(
    rb"(  \+ Exception Group )?Traceback \(most recent call last\):"
    rb'|  File ".*", line \d+'  # A SyntaxError in the script itself begins with this line.
)
_HEADING_WORDS = (b"Traceback (most", b'  File "')
"""Every heading contains one of these, which are much faster to look for."""
_WARNING = re.compile(rb"Warning\b|\bwarning\b|\bWARNING\b|\[W\d| error runtime\.")
"""Python's warnings, loggers, torch's C++ code, and the errors that this package logs."""
_WARNING_WORDS = (b"Warning", b"warning", b"WARNING", b"[W", b" error runtime.")
_CRASH_DUMP_LINE = re.compile(
    rb"Fatal Python error: |Thread 0x|Current thread|Extension modules: |$"
    rb'|  (File ".*", line [\d?]+ in |Binary file |<no Python frame>|Garbage-collecting|\.\.\.$)'
)
"""The beginnings of the lines that `faulthandler` writes when a process crashes."""
_END_OF_EXCEPTION_GROUP = re.compile(rb" +\+-{30,}")
_TORCH_RANK_MARK = re.compile(rb"\[rank\d+\]: ")
"""torch.distributed puts this before each line of an uncaught error."""
_NUMBER = re.compile(rb"0x[0-9a-f]+|\d+")


class _Line(NamedTuple):
    """One line of a worker's standard error."""

    shown: bytes
    """The line as the console is to get it."""
    text: bytes
    """The line without prefixes, colours and its line feed."""
    has_rank_mark: bool


class _HeldTraceback(msgspec.Struct):
    """The lines that a worker has printed since a heading. A chain of errors is one traceback."""

    timer: asyncio.TimerHandle
    begun_at: float
    lines: list[_Line] = msgspec.field(default_factory=list)
    signature: list[bytes] = msgspec.field(default_factory=list)
    """The frames and the classes of the errors. Tracebacks with the same ones are copies."""
    length: int = 0
    """The number of lines that surely belong to the traceback. Later ones may be other output."""
    is_in_frames: bool = False

    def add(self, line: _Line) -> None:
        """Append a line, and find out what part of the traceback it is."""
        self.lines.append(line)
        if _HEADING.fullmatch(line.text):
            self.is_in_frames = True
            self.signature.append(line.text)
        elif self.is_in_frames and line.text.startswith(b" "):
            self.is_in_frames = not _END_OF_EXCEPTION_GROUP.fullmatch(line.text)
            self.signature.append(line.text)
        elif self.is_in_frames:
            self.is_in_frames = False
            error_class, _, _ = line.text.partition(b":")
            self.signature.append(error_class)
        elif not line.has_rank_mark:
            return
        self.length = len(self.lines)


class _ShownTraceback(msgspec.Struct):
    """A traceback that is on the screen, and what is known of its copies."""

    first_worker: str
    workers: set[str]
    """All that have printed it."""
    shown_texts: set[bytes]
    last_seen_at: float
    similar_line_counts: Counter[bytes] = msgspec.field(default_factory=Counter)
    other_message_line_count: int = 0

    def select_new_lines(self, copy: _HeldTraceback) -> list[_Line]:
        """Return the lines of a copy that are worth showing, and count them as shown."""
        selected = []
        for index, line in enumerate(copy.lines):
            is_in_traceback = index < copy.length
            has_enough_messages = self.other_message_line_count >= _MAX_OTHER_MESSAGE_LINES
            if is_in_traceback and (line.text in self.shown_texts or has_enough_messages):
                continue
            without_numbers = _NUMBER.sub(b"0", line.text)
            if self.similar_line_counts[without_numbers] >= _MAX_SIMILAR_LINES:
                continue
            self.similar_line_counts[without_numbers] += 1
            if is_in_traceback:
                self.other_message_line_count += 1
                self.shown_texts.add(line.text)
            selected.append(line)
        return selected


class _ShownWarning(msgspec.Struct):
    """A warning or a message that is on the screen."""

    first_seen_at: float
    shown_copies: set[str] = msgspec.field(default_factory=set)


class TracebackFolder:
    """Passes events on to `show`, without the copies of tracebacks and warnings."""

    def __init__(self, show: Callable[[LaunchEvent], None]) -> None:
        self._show = show
        self._held_by_worker: dict[str, _HeldTraceback] = {}
        self._shown_by_signature: dict[bytes, _ShownTraceback] = {}
        self._shown_warnings: dict[bytes, _ShownWarning] = {}
        """By their text without its numbers, the oldest first."""
        self._unnamed_senders: dict[str, list[str]] = {}
        """The workers or hosts whose copies the user is not told of, by what they are copies of."""
        self._notice_timer: asyncio.TimerHandle | None = None
        self._roles_that_keep_crashing: set[str] = set()

    def put(self, event: LaunchEvent) -> None:
        """Show an event now, unless it has a part of a traceback."""
        if event.kind == "stderr":
            self._put_error_output(event)
            return
        if event.kind == "message" and event.name and not self._admit_message(event):
            return
        held = self._held_by_worker.get(event.name)
        if event.kind == "restarting":
            self.flush()
            if event.is_repeat:
                self._roles_that_keep_crashing.add(event.name)
            else:
                self._roles_that_keep_crashing.discard(event.name)
                # Forget the shown tracebacks, so that each attempt's errors are shown in full.
                self._shown_by_signature.clear()
        elif held is not None and not held.is_in_frames:
            # Show the worker's held traceback first, so that its later events do not overtake it.
            self._release(event.name)
        self._show(event)

    def flush(self) -> None:
        """Show all that is held back, and name the workers whose copies were left out."""
        for worker in list(self._held_by_worker):
            self._release(worker)
        self._name_senders_of_copies()

    def _put_error_output(self, event: LaunchEvent) -> None:
        """Show the lines that come before a heading, and hold back the others."""
        held = self._held_by_worker.get(event.name)
        may_be_folded = any(word in event.data for word in _HEADING_WORDS + _WARNING_WORDS)
        keeps_crashing = self._keeps_crashing(event.name)
        if held is None and not may_be_folded and not keeps_crashing:
            self._show(event)
            return

        lines = _split_lines(event)
        if keeps_crashing:
            lines = [line for line in lines if not _CRASH_DUMP_LINE.match(line.text)]
        if held is None:
            headings = (index for index, line in enumerate(lines) if _HEADING.fullmatch(line.text))
            start = next(headings, len(lines))
            self._show_lines(event.name, self._leave_out_warnings(event.name, lines[:start]))
            lines = lines[start:]
            if not lines:
                return
            loop = asyncio.get_running_loop()
            timer = loop.call_later(_HOLD_S, self._release_if_whole, event.name)
            held = _HeldTraceback(timer, loop.time())
            self._held_by_worker[event.name] = held

        for line in lines:
            held.add(line)
        if len(held.lines) > _MAX_HELD_LINES:
            self._release(event.name)

    def _keeps_crashing(self, worker: str) -> bool:
        return parse_actor_name(worker).role in self._roles_that_keep_crashing

    def _release_if_whole(self, worker: str) -> None:
        """Release a traceback, or wait a little longer for its end, as a busy host needs."""
        loop = asyncio.get_running_loop()
        held = self._held_by_worker[worker]
        if held.is_in_frames and loop.time() + _HOLD_S <= held.begun_at + _MAX_HOLD_S:
            held.timer = loop.call_later(_HOLD_S, self._release_if_whole, worker)
        else:
            self._release(worker)

    def _release(self, worker: str) -> None:
        """Show a worker's traceback, or only what is new in it if it is a copy."""
        loop = asyncio.get_running_loop()
        held = self._held_by_worker.pop(worker)
        held.timer.cancel()
        signature = b"\n".join(held.signature)
        earlier = self._shown_by_signature.pop(signature, None)

        # If a worker repeats its own traceback, it has failed again, so show the traceback again.
        # The exception is a role that keeps crashing.
        keeps_crashing = self._keeps_crashing(worker)
        is_news = earlier is not None and worker in earlier.workers and not keeps_crashing
        if earlier is None or is_news or _is_old(earlier, loop.time()):
            texts = {line.text for line in held.lines}
            shown = _ShownTraceback(worker, {worker}, texts, loop.time())
            self._show_lines(worker, held.lines)
        else:
            shown = earlier
            shown.workers.add(worker)
            shown.last_seen_at = loop.time()
            self._show_lines(worker, shown.select_new_lines(held))
            if not keeps_crashing:
                self._name_sender_soon(worker, f"traceback as {shown.first_worker}")

        self._shown_by_signature[signature] = shown
        if len(self._shown_by_signature) > _MAX_REMEMBERED_TRACEBACKS:
            oldest_signature = next(iter(self._shown_by_signature))
            del self._shown_by_signature[oldest_signature]

    def _leave_out_warnings(self, worker: str, lines: list[_Line]) -> list[_Line]:
        """Return the lines without the warnings that enough other workers have shown."""
        selected = []
        is_shown = True
        for line in lines:
            # The indented lines below a warning belong to it.
            if not line.text.startswith(b" "):
                # With `copy=worker`, the limit counts workers and not lines. A worker whose warning
                # was shown may repeat it, so a job with few workers loses no line.
                is_warning = _WARNING.search(line.text)
                is_shown = not is_warning or self._admit(worker, line.text, copy=worker)
            if is_shown:
                selected.append(line)
        return selected

    def _admit_message(self, event: LaunchEvent) -> bool:
        """Return whether to show an agent's message. It may send one for each of its workers."""
        host = event.name
        text = event.text.removeprefix(f"{host}: ").encode(errors="backslashreplace")
        return self._admit(host, text, copy=f"{host} {event.text}")

    def _admit(self, sender: str, text: bytes, copy: str) -> bool:
        """Return whether to show a warning or message. If not, have its sender named.

        Only `_MAX_SIMILAR_LINES` similar ones are shown. Those with the same `copy` count as one.
        """
        now = asyncio.get_running_loop().time()
        without_numbers = _NUMBER.sub(b"0", text)
        shown = self._shown_warnings.get(without_numbers)
        if shown is None or now - shown.first_seen_at > _MAX_AGE_S:
            shown = _ShownWarning(now)
            self._shown_warnings[without_numbers] = shown
        if len(self._shown_warnings) > _MAX_REMEMBERED_WARNINGS:
            del self._shown_warnings[next(iter(self._shown_warnings))]

        if len(shown.shown_copies) < _MAX_SIMILAR_LINES:
            shown.shown_copies.add(copy)
        if copy in shown.shown_copies:
            return True
        self._name_sender_soon(sender, "warnings as above")
        return False

    def _name_sender_soon(self, sender: str, original: str) -> None:
        self._unnamed_senders.setdefault(original, []).append(sender)
        if self._notice_timer is None:
            loop = asyncio.get_running_loop()
            self._notice_timer = loop.call_later(_NOTICE_DELAY_S, self._name_senders_of_copies)

    def _name_senders_of_copies(self) -> None:
        if self._notice_timer is not None:
            self._notice_timer.cancel()
            self._notice_timer = None
        for original, senders in self._unnamed_senders.items():
            names = fold_names(senders, _MAX_NAME_RANGES)
            text = f"{names}: the same {original}; the logs have each in full"
            self._show(LaunchEvent("message", text))
        self._unnamed_senders.clear()

    def _show_lines(self, worker: str, lines: list[_Line]) -> None:
        if lines:
            data = b"".join(line.shown for line in lines)
            self._show(LaunchEvent("stderr", name=worker, data=data))


def _is_old(traceback: _ShownTraceback, now: float) -> bool:
    # Limit the number of senders too. Short-lived actors may repeat one traceback for weeks, each
    # under a new name, and `workers` would grow without end.
    return now - traceback.last_seen_at > _MAX_AGE_S or len(traceback.workers) > _MAX_SENDERS


def _split_lines(event: LaunchEvent) -> list[_Line]:
    """Return the lines of an event with output."""
    lines = []
    for line in event.data.removesuffix(b"\n").split(b"\n"):
        text = remove_escape_sequences(line[event.prefix_size :])
        rank_mark = _TORCH_RANK_MARK.match(text)
        if rank_mark:
            text = text[rank_mark.end() :]
        lines.append(_Line(line + b"\n", text, has_rank_mark=bool(rank_mark)))
    return lines
